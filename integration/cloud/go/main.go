// A gRPC client that resolves services through xDS. It follows the protocol of ../client.py.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	_ "google.golang.org/grpc/xds"
)

func main() {
	channels := map[string]*grpc.ClientConn{}
	for name, count := "", 0; ; {
		_, err := fmt.Scan(&name, &count)
		if err != nil {
			return
		}
		if channels[name] == nil {
			channels[name], err = grpc.NewClient("xds:///"+name, grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				log.Fatal(err)
			}
		}
		results := map[string]int{}
		for ; count > 0 && err == nil; count-- {
			var trailer metadata.MD
			ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
			if _, err = health.NewHealthClient(channels[name]).Check(ctx, nil, grpc.Trailer(&trailer)); err == nil {
				results[trailer["backend"][0]]++
			} else {
				results[fmt.Sprint("status ", int(status.Code(err)))]++
				log.Print(err)
			}
			cancel()
		}
		json.NewEncoder(os.Stdout).Encode(results)
	}
}
