// Looks up a name with c-ares, the resolver of gRPC, Envoy and Node.js.

#include <ares.h>
#include <arpa/inet.h>
#include <arpa/nameser.h>
#include <err.h>
#include <stdio.h>
#include <sys/select.h>

static void check(int status) {
    if (status != ARES_SUCCESS) errx(1, "%s", ares_strerror(status));
}

static void print_addresses(void *context, int status, int timeouts, struct ares_addrinfo *found) {
    check(status);
    for (struct ares_addrinfo_node *node = found->nodes; node; node = node->ai_next)
        puts(inet_ntoa(((struct sockaddr_in *)node->ai_addr)->sin_addr));
}

static void print_srv_records(void *context, int status, int timeouts, unsigned char *answer, int length) {
    struct ares_srv_reply *record;
    check(status);
    check(ares_parse_srv_reply(answer, length, &record));
    for (; record; record = record->next) printf("%u %s.\n", record->port, record->host);
}

static void wait_for_answers(ares_channel channel) {
    for (;;) {
        fd_set readable, writable;
        struct timeval timeout;
        FD_ZERO(&readable);
        FD_ZERO(&writable);
        int count = ares_fds(channel, &readable, &writable);
        if (count == 0) return;
        select(count, &readable, &writable, NULL, ares_timeout(channel, NULL, &timeout));
        ares_process(channel, &readable, &writable);
    }
}

int main(int argc, char **argv) {
    if (argc != 4) errx(2, "usage: resolve ADDRESS PORT NAME");
    char server[64];
    snprintf(server, sizeof server, "%s:%s", argv[1], argv[2]);
    ares_channel channel;
    // No flags are the default of version 1.18. Later versions add EDNS.
    check(ares_init_options(&channel, &(struct ares_options){.flags = 0}, ARES_OPT_FLAGS));
    check(ares_set_servers_ports_csv(channel, server));
    struct ares_addrinfo_hints hints = {.ai_family = AF_INET};
    ares_getaddrinfo(channel, argv[3], NULL, &hints, print_addresses, NULL);
    ares_query(channel, argv[3], ns_c_in, ns_t_srv, print_srv_records, NULL);
    wait_for_answers(channel);
}
