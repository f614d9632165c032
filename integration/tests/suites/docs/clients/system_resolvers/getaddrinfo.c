// Looks up names with the C library.

#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    for (int index = 1; index < argc; index++) {
        struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
        struct addrinfo *found;
        int status = getaddrinfo(argv[index], NULL, &hints, &found);
        if (status != 0) {
            fprintf(stderr, "%s: %s\n", argv[index], gai_strerror(status));
            continue;
        }
        for (; found; found = found->ai_next)
            printf("%s %s\n", argv[index], inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
    }
}
