// Shifts the wall clock by a number of seconds, which is read from the file at
// FAKETIME_TIMESTAMP_FILE. Unlike libfaketime, this code doesn't allocate memory, so it is safe to
// read the clock in a signal handler.

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const char *path;

// Copy the path at startup, because PostgreSQL later moves its environment variables to make room
// for its process titles.
__attribute__((constructor)) static void copy_path(void) {
    path = realpath(getenv("FAKETIME_TIMESTAMP_FILE"), NULL);
}

static long offset(void) {
    int saved = errno;
    char text[32] = {0};
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file >= 0) {
        if (read(file, text, sizeof text - 1) < 0) {
            abort();
        }
        close(file);
    }
    long seconds = strtol(text, NULL, 10);
    errno = saved;
    return seconds;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) {
        now->tv_sec += offset();
    }
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    struct timespec precise;
    int result = clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return result;
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds) {
        *seconds = now.tv_sec;
    }
    return now.tv_sec;
}
