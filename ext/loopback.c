// Preloaded into the launcher of a job on one host, so that it listens on loopback only.
//
// The launchers of Open MPI and MPICH bind their control ports to all interfaces, have no option against it, and
// authenticate nobody. Ranks inherit LD_PRELOAD from them. There the library changes nothing, and removes itself from
// the variable, so a script's own servers and child processes are untouched.

#define _GNU_SOURCE
#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_rank;

__attribute__((constructor)) static void leave_ranks_alone(void) {
    is_rank = getenv("PMIX_RANK") || getenv("PMI_RANK") || getenv("PMI_ID");
    char *libraries = getenv("LD_PRELOAD");
    if (!is_rank || !libraries) return;
    char *separator = strrchr(libraries, ':');  // hpcps appends this library to the user's
    if (separator) {
        *separator = '\0';
    } else {
        unsetenv("LD_PRELOAD");
    }
}

int bind_to_loopback(int descriptor, const struct sockaddr *address, socklen_t length) __asm__("bind");

int bind_to_loopback(int descriptor, const struct sockaddr *address, socklen_t length) {
    struct sockaddr_in v4;
    struct sockaddr_in6 v6;
    if (!is_rank && length >= sizeof v4 && address->sa_family == AF_INET) {
        memcpy(&v4, address, sizeof v4);
        if (v4.sin_addr.s_addr == htonl(INADDR_ANY)) v4.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
        return (int)syscall(SYS_bind, descriptor, &v4, sizeof v4);
    }
    if (!is_rank && length >= sizeof v6 && address->sa_family == AF_INET6) {
        memcpy(&v6, address, sizeof v6);
        if (IN6_IS_ADDR_UNSPECIFIED(&v6.sin6_addr)) v6.sin6_addr = in6addr_loopback;
        return (int)syscall(SYS_bind, descriptor, &v6, sizeof v6);
    }
    return (int)syscall(SYS_bind, descriptor, address, length);
}
