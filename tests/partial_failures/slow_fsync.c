// slow_fsync CONTROL_FILE PROGRAM [ARGUMENTS...]
//
// Runs a program whose durable writes take as many milliseconds longer as CONTROL_FILE says at the time. Writes to the
// page cache stay fast. Each delayed call appends a byte to CONTROL_FILE.delayed.
//
// A seccomp filter hands the calls to a child process, so it does not matter how the program makes them. The filter
// cannot see requests in an io_uring, and therefore makes the program do without one.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define RULE(call, action) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_##call, 0, 1), BPF_STMT(BPF_RET | BPF_K, action)

static const char *control_path;
static int notifications, counter;

// Returns the number that `format` finds in a file, or 0.
static unsigned read_number(const char *path, const char *format) {
    unsigned number = 0;
    FILE *file = fopen(path, "r");
    if (file) {
        if (fscanf(file, format, &number) != 1) number = 0;
        fclose(file);
    }
    return number;
}

static bool waits_for_device(const struct seccomp_notif *call) {
    if (call->data.nr == SYS_fsync || call->data.nr == SYS_fdatasync) return true;
    if (call->data.nr == SYS_msync) return call->data.args[2] & MS_SYNC;
    if (call->data.nr == SYS_pwritev2 && call->data.args[5] & (RWF_DSYNC | RWF_SYNC)) return true;
    char path[64];
    snprintf(path, sizeof path, "/proc/%u/fdinfo/%d", call->pid, (int)call->data.args[0]);
    return read_number(path, "pos: %*u flags: %o") & O_DSYNC;
}

static void *answer(void *argument) {
    struct seccomp_notif *call = argument;
    unsigned delay_ms = read_number(control_path, "%u");
    if (delay_ms && waits_for_device(call)) {
        dprintf(counter, ".");
        usleep(delay_ms * 1000);
    }
    struct seccomp_notif_resp response = {.id = call->id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    ioctl(notifications, SECCOMP_IOCTL_NOTIF_SEND, &response);
    free(call);
    return NULL;
}

// Each call gets a thread, so that concurrent calls wait at the same time, as they do on a device.
static void supervise(void) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    for (;;) {
        struct seccomp_notif *call = calloc(1, sizeof *call);
        pthread_t thread;
        if (ioctl(notifications, SECCOMP_IOCTL_NOTIF_RECV, call)) free(call);
        else if (pthread_create(&thread, NULL, answer, call) || pthread_detach(thread)) errx(1, "failed to start a thread");
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_fsync CONTROL_FILE PROGRAM [ARGUMENTS...]");
    control_path = arguments[1];
    char counter_path[4096];
    snprintf(counter_path, sizeof counter_path, "%s.delayed", control_path);
    counter = open(counter_path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    if (counter < 0) err(1, "failed to open %s", counter_path);

    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        RULE(io_uring_setup, SECCOMP_RET_ERRNO | ENOSYS),
        RULE(fsync, SECCOMP_RET_USER_NOTIF),
        RULE(fdatasync, SECCOMP_RET_USER_NOTIF),
        RULE(msync, SECCOMP_RET_USER_NOTIF),
        RULE(pwrite64, SECCOMP_RET_USER_NOTIF),
        RULE(pwritev, SECCOMP_RET_USER_NOTIF),
        RULE(pwritev2, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {.len = sizeof rules / sizeof rules[0], .filter = rules};
    notifications = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
    if (notifications < 0) err(1, "failed to install the seccomp filter, which needs root");

    // The child inherits the filter, but makes none of its calls.
    pid_t child = fork();
    if (child < 0) err(1, "failed to fork");
    if (child == 0) supervise();
    execvp(arguments[2], arguments + 2);
    err(1, "failed to run %s", arguments[2]);
}
