/* Preloaded into the sweep: hands each system call that changes a watched file to `hook`, which `disk.py` sets.
 * So the calls of Python, of LMDB and of the compiled syncer all pass one place. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* It returns the result of the call, or the negative error number. Its own calls go straight to the kernel. */
long (*hook)(const char *call, long first, long second, long third, long fourth);
char root[4096];
char watched[4096]; /* by descriptor */
static __thread int inside;

static int takes(int fd) { return !inside && fd >= 0 && fd < (int)sizeof watched && watched[fd]; }

/* LMDB maps its lock file, and makes it anew at each start. */
static int takes_path(const char *path) {
    return !inside && hook && !strncmp(path, root, strlen(root)) && !strstr(path, "lock.mdb");
}

static long ask(const char *call, long first, long second, long third, long fourth) {
    inside = 1;
    long result = hook(call, first, second, third, fourth);
    inside = 0;
    return result < 0 ? (errno = -result, -1) : result;
}

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    long mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    va_end(rest);
    return takes_path(path) ? ask("open", (long)path, flags, mode, 0) : syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

int mkdir(const char *path, mode_t mode) {
    return takes_path(path) ? ask("mkdir", (long)path, mode, 0, 0) : syscall(SYS_mkdirat, AT_FDCWD, path, mode);
}

int rename(const char *from, const char *to) {
    if (takes_path(from)) return ask("rename", (long)from, (long)to, 0, 0);
    return syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
}

int unlink(const char *path) {
    return takes_path(path) ? ask("unlink", (long)path, 0, 0, 0) : syscall(SYS_unlinkat, AT_FDCWD, path, 0);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    return takes(fd) ? ask("write", fd, (long)data, size, offset) : syscall(SYS_pwrite64, fd, data, size, offset);
}

ssize_t write(int fd, const void *data, size_t size) {
    if (!takes(fd)) return syscall(SYS_write, fd, data, size);
    ssize_t written = pwrite(fd, data, size, lseek(fd, 0, SEEK_CUR));
    if (written > 0) lseek(fd, written, SEEK_CUR);
    return written;
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    if (!takes(fd)) return syscall(SYS_writev, fd, parts, count);
    size_t size = 0;
    for (int i = 0; i < count; i++) size += parts[i].iov_len;
    char *joined = malloc(size), *end = joined;
    for (int i = 0; i < count; i++) end = mempcpy(end, parts[i].iov_base, parts[i].iov_len);
    ssize_t written = write(fd, joined, size);
    free(joined);
    return written;
}

int ftruncate(int fd, off_t size) { return takes(fd) ? ask("truncate", fd, size, 0, 0) : syscall(SYS_ftruncate, fd, size); }
int fsync(int fd) { return takes(fd) ? ask("sync", fd, 0, 0, 0) : 0; }
int fdatasync(int fd) { return fsync(fd); }

int close(int fd) {
    if (takes(fd)) watched[fd] = 0;
    return syscall(SYS_close, fd);
}

int open64(const char *, int, ...) __attribute__((alias("open")));
ssize_t pwrite64(int, const void *, size_t, off_t) __attribute__((alias("pwrite")));
int ftruncate64(int, off_t) __attribute__((alias("ftruncate")));
