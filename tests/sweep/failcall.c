/* Records or fails the file calls of a process tree. Linux and glibc only. shim.py builds it.
 *
 * FAIL_ROOT   only paths below this directory are seen; paths below are relative to it
 * FAIL_LOG    gets "call, path, stack id, stack" for each failed call, or without FAIL_CALL for all
 * FAIL_CALL   open create read write stat fstat readdir fsync close rename link unlink mkdir
 *             truncate lock mmap, or alloc (32 KiB or more; its path is "memory")
 * FAIL_PATH   a glob (default: all)       FAIL_STACK  a stack id from the log (default: all)
 * FAIL_NTH    the match that fails (1)    FAIL_ERRNO  a number (EIO)
 * FAIL_TIMES  how often that call then fails for that glob, from any stack (1); 0 is forever
 * FAIL_SHORT  a write takes half of its bytes instead
 * FAIL_HANG   the call never returns, and its thread handles no signal, as on a hung mount
 * FAIL_SIGNAL send this signal to the calling process instead, and let the call succeed
 *
 * All processes share the counters, in FAIL_LOG.count.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#include "pystack.h"

#define REAL(name) ({ static void *f; (typeof(&name))(f ?: (f = dlsym(RTLD_NEXT, #name))); })
constexpr int PATH = 1024;
constexpr int LARGE = 32 << 10;

static const char *root, *log_path, *want_call, *want_path, *want_stack;
static long nth, times, error;
static struct { _Atomic long matched, failed; } *count;

static long number(const char *name, long otherwise) {
    return getenv(name) ? atol(getenv(name)) : otherwise;
}

/* Reads the environment. A forking driver calls it again in the child. */
[[gnu::constructor]] void failcall_start() {
    char path[PATH];
    if (!getenv("FAIL_ROOT") || !(log_path = getenv("FAIL_LOG"))) return;
    want_call = getenv("FAIL_CALL"), want_path = getenv("FAIL_PATH"), want_stack = getenv("FAIL_STACK");
    nth = number("FAIL_NTH", 1), times = number("FAIL_TIMES", 1), error = number("FAIL_ERRNO", EIO);
    python_stack_start();
    snprintf(path, PATH, "%s.count", log_path);
    int fd = open(path, O_RDWR | O_CREAT, 0600);
    if (fd < 0 || ftruncate(fd, sizeof *count)) abort();
    count = mmap(0, sizeof *count, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    root = getenv("FAIL_ROOT");
}

static int decide(const char *call, const char *path) {
    char stack[STACK_SIZE], id[9], line[STACK_SIZE + PATH + 64];
    if (want_path && fnmatch(want_path, path, 0)) return 0;
    if (times && count->failed >= times) return 0;
    sprintf(id, "%08x", python_stack(stack));
    if (want_call) {
        if (!count->failed && ((want_stack && strcmp(want_stack, id)) || ++count->matched != nth)) return 0;
        if (++count->failed > 100 && !getenv("FAIL_HANG")) return 1;
    }
    int fd = syscall(SYS_openat, AT_FDCWD, log_path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    syscall(SYS_write, fd, line, sprintf(line, "%s\t%s\t%s\t%s\n", call, path, id, stack));
    syscall(SYS_close, fd);
    if (want_call && getenv("FAIL_SIGNAL")) return raise(number("FAIL_SIGNAL", 0)), 0;
    sigset_t all;
    while (want_call && getenv("FAIL_HANG")) sigfillset(&all), sigsuspend(&all);
    return want_call != 0;
}

static int watched(const char *call) { return root && (!want_call || !strcmp(call, want_call)); }

/* Returns whether the call on `name` in the directory `fd`, or on `fd` itself, must fail. */
static int fails(const char *call, int fd, const char *name) {
    char link[32] = "/proc/self/cwd", path[PATH] = "";
    if (!watched(call)) return 0;
    int before = errno, length = strlen(root);
    if (name && !strncmp(name, "/proc/", 6)) {
        (void)!readlink(name, path, PATH - 1);
    } else if (name && *name == '/') {
        snprintf(path, PATH, "%s", name);
    } else {
        if (fd != AT_FDCWD) sprintf(link, "/proc/self/fd/%d", fd);
        int n = readlink(link, path, PATH - 1);
        if (n > 0 && name && *name) snprintf(path + n, PATH - n, "/%s", name);
    }
    int failing = !strncmp(path, root, length) && path[length] == '/' && decide(call, path + length + 1);
    errno = failing ? error : before;
    return failing;
}

/* Returns whether a write must fail, or else may shorten it. */
static int refuses(int fd, size_t *n) {
    if (!fails("write", fd, 0)) return 0;
    if (!getenv("FAIL_SHORT")) return 1;
    *n -= *n / 2;
    return 0;
}

#define WRAP(type, name, params, args, call, fd, path, failure) \
    type name params { return fails(call, fd, path) ? failure : REAL(name) args; }
#define BY_FD(type, name, call, params, args) WRAP(type, name, params, args, call, fd, 0, -1)
#define BY_PATH(name, call, params, args) WRAP(int, name, params, args, call, AT_FDCWD, p, -1)
#define BY_BOTH(name, call, params, args) WRAP(int, name, params, args, call, fd, p, -1)
#define NEXT(type) ({ va_list a; va_start(a); type v = va_arg(a, type); va_end(a); v; })
#define OPENING (flags & O_CREAT ? "create" : "open")
typedef const char *str;

/* Calls that exist with and without the suffix 64. The names with __ serve programs that are fortified
 * or built for an older glibc, such as manylinux wheels and conda-forge's Python. */
#define SIZED(W) \
    BY_PATH(open##W, OPENING, (str p, int flags, ...), (p, flags, NEXT(int))) \
    BY_BOTH(openat##W, OPENING, (int fd, str p, int flags, ...), (fd, p, flags, NEXT(int))) \
    int __open##W##_2(str p, int flags) { return open##W(p, flags, 0); } \
    int __openat##W##_2(int fd, str p, int flags) { return openat##W(fd, p, flags, 0); } \
    WRAP(FILE *, fopen##W, (str p, str m), (p, m), *m == 'r' ? "open" : "create", AT_FDCWD, p, 0) \
    BY_FD(ssize_t, pread##W, "read", (int fd, void *b, size_t n, off_t o), (fd, b, n, o)) \
    BY_FD(ssize_t, preadv##W, "read", (int fd, const struct iovec *v, int n, off_t o), (fd, v, n, o)) \
    ssize_t pwrite##W(int fd, const void *b, size_t n, off_t o) { \
        return refuses(fd, &n) ? -1 : REAL(pwrite##W)(fd, b, n, o); \
    } \
    BY_FD(int, ftruncate##W, "truncate", (int fd, off_t n), (fd, n)) \
    BY_PATH(stat##W, "stat", (str p, struct stat##W *s), (p, s)) \
    BY_PATH(lstat##W, "stat", (str p, struct stat##W *s), (p, s)) \
    BY_BOTH(fstatat##W, "stat", (int fd, str p, struct stat##W *s, int f), (fd, p, s, f)) \
    BY_FD(int, fstat##W, "fstat", (int fd, struct stat##W *s), (fd, s)) \
    int __xstat##W(int v, str p, struct stat##W *s) { return stat##W(p, s); } \
    int __lxstat##W(int v, str p, struct stat##W *s) { return lstat##W(p, s); } \
    int __fxstat##W(int v, int fd, struct stat##W *s) { return fstat##W(fd, s); } \
    int __fxstatat##W(int v, int fd, str p, struct stat##W *s, int f) { return fstatat##W(fd, p, s, f); } \
    WRAP(struct dirent##W *, readdir##W, (DIR *d), (d), "readdir", dirfd(d), 0, 0) \
    void *mmap##W(void *a, size_t n, int p, int f, int fd, off_t o) { \
        return fd >= 0 && fails("mmap", fd, 0) ? MAP_FAILED : (void *)syscall(SYS_mmap, a, n, p, f, fd, o); \
    } \
    int fcntl##W(int fd, int c, ...) { \
        int locks = c == F_GETLK || c == F_SETLK || c == F_OFD_GETLK || c == F_OFD_SETLK; \
        return locks && fails("lock", fd, 0) ? -1 : REAL(fcntl##W)(fd, c, NEXT(void *)); \
    }
SIZED()
SIZED(64)
WRAP(DIR *, opendir, (str p), (p), "open", AT_FDCWD, p, 0)
BY_FD(ssize_t, read, "read", (int fd, void *b, size_t n), (fd, b, n))
BY_FD(ssize_t, preadv64v2, "read", (int fd, const struct iovec *v, int n, off_t o, int f), (fd, v, n, o, f))
BY_FD(ssize_t, writev, "write", (int fd, const struct iovec *v, int n), (fd, v, n))
BY_FD(ssize_t, sendfile64, "write", (int fd, int from, off_t *o, size_t n), (fd, from, o, n))
BY_FD(int, fsync, "fsync", (int fd), (fd))
BY_FD(int, fdatasync, "fsync", (int fd), (fd))
BY_FD(int, flock, "lock", (int fd, int how), (fd, how))
BY_PATH(access, "stat", (str p, int m), (p, m))
BY_PATH(rename, "rename", (str old, str p), (old, p))
BY_BOTH(renameat, "rename", (int at, str old, int fd, str p), (at, old, fd, p))
BY_PATH(link, "link", (str old, str p), (old, p))
BY_PATH(symlink, "link", (str old, str p), (old, p))
BY_BOTH(linkat, "link", (int at, str old, int fd, str p, int f), (at, old, fd, p, f))
BY_BOTH(symlinkat, "link", (str old, int fd, str p), (old, fd, p))
BY_PATH(unlink, "unlink", (str p), (p))
BY_PATH(rmdir, "unlink", (str p), (p))
BY_BOTH(unlinkat, "unlink", (int fd, str p, int f), (fd, p, f))
BY_PATH(mkdir, "mkdir", (str p, mode_t m), (p, m))
BY_BOTH(mkdirat, "mkdir", (int fd, str p, mode_t m), (fd, p, m))

ssize_t write(int fd, const void *b, size_t n) { return refuses(fd, &n) ? -1 : REAL(write)(fd, b, n); }

/* Only a written file can fail to close, as on NFS. Its descriptor is released all the same. */
int close(int fd) {
    int failing = watched("close") && (syscall(SYS_fcntl, fd, F_GETFL) & O_ACCMODE) && fails("close", fd, 0);
    int result = REAL(close)(fd);
    return failing ? (errno = error, -1) : result;
}

/* RocksDB reads its MANIFEST and WALs through stdio. */
#undef fread_unlocked
size_t fread_unlocked(void *b, size_t size, size_t n, FILE *file) {
    if (!fails("read", fileno(file), 0)) return REAL(fread_unlocked)(b, size, n, file);
    file->_flags |= _IO_ERR_SEEN;
    return 0;
}

extern void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t);
static int exhausted(size_t n) { return n >= LARGE && watched("alloc") && decide("alloc", "memory") && (errno = ENOMEM); }
void *malloc(size_t n) { return exhausted(n) ? 0 : __libc_malloc(n); }
void *calloc(size_t n, size_t size) { return exhausted(n * size) ? 0 : __libc_calloc(n, size); }
