// Looks up a name with glibc's getaddrinfo and res_query.

#include <arpa/inet.h>
#include <err.h>
#include <netdb.h>
#include <resolv.h>
#include <stdio.h>
#include <stdlib.h>

static void print_addresses(const char *name) {
    struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM};
    struct addrinfo *found;
    int status = getaddrinfo(name, NULL, &hints, &found);
    if (status != 0) errx(1, "A: %s", gai_strerror(status));
    for (; found; found = found->ai_next) puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
}

static void print_srv_records(const char *name) {
    unsigned char answer[NS_MAXMSG];
    ns_msg message;
    int length = res_query(name, ns_c_in, ns_t_srv, answer, sizeof answer);
    if (length < 0 || ns_initparse(answer, length, &message) < 0) errx(1, "SRV: %s", hstrerror(h_errno));
    for (int index = 0; index < ns_msg_count(message, ns_s_an); index++) {
        ns_rr record;
        char target[NS_MAXDNAME];
        if (ns_parserr(&message, ns_s_an, index, &record) < 0) errx(1, "invalid record");
        // The priority, the weight and the port precede the target, with two bytes each.
        if (dn_expand(answer, answer + length, record.rdata + 6, target, sizeof target) < 0) errx(1, "invalid target");
        printf("%u %s.\n", ns_get16(record.rdata + 4), target);
    }
}

int main(int argc, char **argv) {
    if (argc != 4) errx(2, "usage: resolve ADDRESS PORT NAME");
    // Replace the host's settings in memory, because resolv.conf cannot specify a port.
    res_init();
    _res.options = RES_INIT | RES_DEFAULT;
    _res.nscount = 1;
    _res.nsaddr_list[0].sin_family = AF_INET;
    _res.nsaddr_list[0].sin_addr.s_addr = inet_addr(argv[1]);
    _res.nsaddr_list[0].sin_port = htons(atoi(argv[2]));
    print_addresses(argv[3]);
    print_srv_records(argv[3]);
}
