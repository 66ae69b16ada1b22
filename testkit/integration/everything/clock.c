/* Sets the wall clock of a program two hours ahead while a file exists. A namespace can shift only the other clocks. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t id, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(id, time);
    if (id == CLOCK_REALTIME && access("/run/clock-ahead", F_OK) == 0) time->tv_sec += 7200;
    return result;
}
