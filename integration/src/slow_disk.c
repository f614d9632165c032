/* Preloaded into an agent: delays each fsync by the microseconds in the file that SLOW_DISK_DELAY_FILE names. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void) {
    unsigned micros = 0;
    FILE *file = fopen(getenv("SLOW_DISK_DELAY_FILE"), "re");
    if (!file) return;
    if (fscanf(file, "%u", &micros) == 1) usleep(micros);
    fclose(file);
}

int fsync(int fd) {
    delay();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    delay();
    return syscall(SYS_fdatasync, fd);
}
