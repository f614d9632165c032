// Looks up names with c-ares.

#include <ares.h>
#include <arpa/inet.h>
#include <stdio.h>
#include <sys/select.h>

static void print_addresses(void *name, int status, int timeouts, struct ares_addrinfo *found) {
    if (status != ARES_SUCCESS) {
        fprintf(stderr, "%s: %s\n", (char *)name, ares_strerror(status));
        return;
    }
    for (struct ares_addrinfo_node *node = found->nodes; node; node = node->ai_next)
        printf("%s %s\n", (char *)name, inet_ntoa(((struct sockaddr_in *)node->ai_addr)->sin_addr));
}

int main(int argc, char **argv) {
    ares_channel channel;
    if (ares_init(&channel) != ARES_SUCCESS) return 1;
    for (int index = 1; index < argc; index++) {
        struct ares_addrinfo_hints hints = {.ai_family = AF_UNSPEC};
        ares_getaddrinfo(channel, argv[index], NULL, &hints, print_addresses, argv[index]);
        for (;;) {
            fd_set readable, writable;
            struct timeval timeout;
            FD_ZERO(&readable);
            FD_ZERO(&writable);
            int count = ares_fds(channel, &readable, &writable);
            if (count == 0) break;
            select(count, &readable, &writable, NULL, ares_timeout(channel, NULL, &timeout));
            ares_process(channel, &readable, &writable);
        }
    }
}
