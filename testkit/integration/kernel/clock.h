// The clock of the guest, which `build` includes in arch/um/os-Linux/time.c. It supports one CPU.
//
// It runs at the real rate while the guest is idle, and TESTKIT_SPEEDUP times slower while it works. So the guest seems to have a fast CPU.
// With a real clock, a few hosts on a busy machine exceed the timeouts of the product, which no test can stretch.

// The macros of the kernel break stdlib.h.
char *getenv(const char *name);
int atoi(const char *text);

static struct {
    // The real time and that of the guest when it last fell asleep or woke up.
    long long real, own;
    int is_idle;
    // The timer, and its expiry in the time of the guest. That is 0 unless it fires once.
    timer_t timer;
    long long expiry;
} slow;

static long long slow_nsecs(const struct timespec *time) {
    return time->tv_sec * UM_NSEC_PER_SEC + time->tv_nsec;
}

static struct timespec slow_timespec(long long nsecs) {
    return (struct timespec){nsecs / UM_NSEC_PER_SEC, nsecs % UM_NSEC_PER_SEC};
}

static int slow_factor(void) {
    static int factor;
    if (!factor) factor = atoi(getenv("TESTKIT_SPEEDUP") ?: "1");
    return slow.is_idle ? 1 : factor;
}

static long long slow_real(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return slow_nsecs(&now);
}

static long long slow_own(long long real) {
    return slow.own + (real - slow.real) / slow_factor();
}

static int slow_clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_MONOTONIC) return clock_gettime(clock, time);
    *time = slow_timespec(slow_own(slow_real()));
    return 0;
}

static int slow_arm(long long nsecs) {
    struct itimerspec real = {.it_value = slow_timespec(nsecs * slow_factor())};
    return timer_settime(slow.timer, 0, &real, NULL);
}

static int slow_timer_settime(timer_t timer, int flags, const struct itimerspec *new, struct itimerspec *old) {
    long long nsecs = slow_nsecs(&new->it_value);
    slow.timer = timer;
    slow.expiry = nsecs && !slow_nsecs(&new->it_interval) ? slow_own(slow_real()) + nsecs : 0;
    return slow.expiry ? slow_arm(nsecs) : timer_settime(timer, flags, new, old);
}

// The kernel has blocked its interrupts, so nothing reads the clock meanwhile.
static void slow_set_idle(int is_idle) {
    long long real = slow_real();
    slow.own = slow_own(real);
    slow.real = real;
    slow.is_idle = is_idle;
    if (slow.expiry > slow.own) slow_arm(slow.expiry - slow.own);
}

static void slow_sleep(unsigned count, const int *descriptors) {
    slow_set_idle(1);
    os_poll(count, descriptors);
    slow_set_idle(0);
}

#define clock_gettime slow_clock_gettime
#define timer_settime slow_timer_settime
#define os_poll slow_sleep
