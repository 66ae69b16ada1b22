// `build` appends this to the vDSO of User Mode Linux.
long __vdso_getcpu(unsigned *cpu, unsigned *node, void *unused);

long __vdso_getcpu(unsigned *cpu, unsigned *node, void *unused) {
    long result;
    asm volatile("syscall" : "=a"(result) : "0"(__NR_getcpu), "D"(cpu), "S"(node) : "rcx", "r11", "memory");
    return result;
}
