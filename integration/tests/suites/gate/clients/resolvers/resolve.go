// Looks up a name with the resolver of Go's standard library.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
)

func main() {
	server := net.JoinHostPort(os.Args[1], os.Args[2])
	name := os.Args[3]
	resolver := net.Resolver{
		PreferGo: true,
		Dial:     func(_ context.Context, network, _ string) (net.Conn, error) { return net.Dial(network, server) },
	}

	_, records, err := resolver.LookupSRV(context.Background(), "", "", name)
	if err != nil {
		log.Fatal(err)
	}
	for _, record := range records {
		fmt.Println(record.Port, record.Target)
	}

	addresses, err := resolver.LookupIP(context.Background(), "ip4", name)
	if err != nil {
		log.Fatal(err)
	}
	for _, address := range addresses {
		fmt.Println(address)
	}
}
