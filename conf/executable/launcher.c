/* The start of the single executable: unpack the program that is appended to this file, and replace this process with it.
 *
 * PyInstaller's own single file unpacks a new copy at every start, leaves it behind after SIGKILL, and runs the program as a child that
 * SIGKILL and SIGSTOP do not reach. Here, all of a user's processes share one copy of each build, and the process id stays the same.
 *
 * build.py generates files.h, and appends one gzip stream with the contents of those files, in order.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>
#include <zlib.h>

struct entry {
    const char *path;
    mode_t type;
    off_t size;
    const char *link_target;
    unsigned long crc;
};

#include "files.h" /* BUILD_ID, PACKED_BYTES, UNPACKED_MB and ENTRIES, which ends with a null path */

static char cache_path[PATH_MAX];

static void require(bool holds, const char *action) {
    if (holds) return;
    fprintf(stderr, "wheelsched: cannot %s %s (%s); set TMPDIR to a writable directory that has %d MB free and is not mounted noexec\n",
            action, cache_path, strerror(errno), UNPACKED_MB);
    exit(1);
}

static void require_intact(bool holds) {
    if (holds) return;
    fputs("wheelsched: this executable is damaged; copy it again, and do not strip it\n", stderr);
    exit(1);
}

/* Create or open a directory, and reject one in which another user could have placed code. */
static int open_private_directory(int parent, const char *name) {
    struct stat status;
    require(mkdirat(parent, name, 0700) == 0 || errno == EEXIST, "create");
    int directory = openat(parent, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW);
    require(directory >= 0 && fstat(directory, &status) == 0, "open");
    errno = EPERM;
    require(status.st_uid == geteuid() && !(status.st_mode & 022), "trust the owner and permissions of");
    return directory;
}

static bool is_present(int copy, const struct entry *entry) {
    struct stat status;
    return fstatat(copy, entry->path, &status, AT_SYMLINK_NOFOLLOW) == 0 && (entry->type != S_IFREG || status.st_size == entry->size);
}

/* Check every file, because a crash may have interrupted the unpacking, and cleaners of /tmp delete files one by one. */
static bool is_complete(int copy) {
    for (const struct entry *entry = ENTRIES; entry->path; entry++)
        if (!is_present(copy, entry)) return false;
    return true;
}

/* A file gets its name only when it is whole and durable. */
static void unpack_file(gzFile packed, int copy, const struct entry *entry) {
    static unsigned char buffer[1 << 16];
    FILE *file = fdopen(openat(copy, "partial", O_WRONLY | O_CREAT | O_TRUNC, 0700), "w");
    require(file, "write to");
    unsigned long crc = 0;
    for (off_t left = entry->size; left > 0;) {
        int count = gzread(packed, buffer, left < (off_t)sizeof buffer ? left : (off_t)sizeof buffer);
        require_intact(count > 0);
        require(fwrite(buffer, count, 1, file) == 1, "write to");
        crc = crc32(crc, buffer, count);
        left -= count;
    }
    require_intact(crc == entry->crc);
    require(fflush(file) == 0 && fdatasync(fileno(file)) == 0 && fclose(file) == 0, "write to");
    require(renameat(copy, "partial", copy, entry->path) == 0, "write to");
}

static void unpack_missing_files(int copy) {
    int self = open("/proc/self/exe", O_RDONLY);
    if (self < 0) {
        perror("wheelsched: cannot read /proc/self/exe");
        exit(1);
    }
    require_intact(lseek(self, -PACKED_BYTES, SEEK_END) >= 0);
    gzFile packed = gzdopen(self, "rb");
    require_intact(packed && !gzdirect(packed));
    for (const struct entry *entry = ENTRIES; entry->path; entry++) {
        if (is_present(copy, entry)) require_intact(gzseek(packed, entry->size, SEEK_CUR) >= 0);
        else if (entry->type == S_IFDIR) require(mkdirat(copy, entry->path, 0700) == 0, "write to");
        else if (entry->type == S_IFLNK) require(symlinkat(entry->link_target, copy, entry->path) == 0, "write to");
        else unpack_file(packed, copy, entry);
    }
    gzclose(packed);
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *place) {
    remove(path);
    return 0;
}

/* Delete the copies of other builds, except those that a running process has locked. */
static void remove_unused_copies(void) {
    DIR *listing = opendir(cache_path);
    require(listing, "list");
    for (struct dirent *found; (found = readdir(listing));) {
        if (strncmp(found->d_name, "build-", 6) != 0) continue;
        char path[2 * PATH_MAX];
        snprintf(path, sizeof path, "%s/%s", cache_path, found->d_name);
        int copy = open(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW);
        if (copy < 0) continue;
        if (flock(copy, LOCK_EX | LOCK_NB) == 0) nftw(path, remove_entry, 16, FTW_DEPTH | FTW_PHYS | FTW_MOUNT);
        close(copy);
    }
    closedir(listing);
}

int main(int count, char **arguments) {
    const char *temporary = getenv("TMPDIR");
    snprintf(cache_path, sizeof cache_path, "%s/wheelsched-program-%u", temporary && *temporary ? temporary : "/tmp", geteuid());
    mode_t mask = umask(077);
    int cache = open_private_directory(AT_FDCWD, cache_path);
    require(flock(cache, LOCK_EX) == 0, "lock");

    /* The program inherits this lock, which also keeps systemd-tmpfiles out of the directory. */
    int copy = open_private_directory(cache, "build-" BUILD_ID);
    require(flock(copy, LOCK_SH) == 0, "lock");
    if (!is_complete(copy)) {
        remove_unused_copies();
        unpack_missing_files(copy);
    }
    close(cache);
    umask(mask);

    char program[2 * PATH_MAX];
    snprintf(program, sizeof program, "%s/build-" BUILD_ID "/wheelsched", cache_path);
    execv(program, arguments);
    require(false, "run the program in");
}
