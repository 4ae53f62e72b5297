// A grpc-go client for test_grpc_clients.py, which describes the protocol on stdin and stdout.
package main

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	xdscreds "google.golang.org/grpc/credentials/xds"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/xds"
)

// text sends and receives messages as they are.
type text struct{}

func (text) Marshal(v any) ([]byte, error)      { return []byte(*v.(*string)), nil }
func (text) Unmarshal(data []byte, v any) error { *v.(*string) = string(data); return nil }
func (text) Name() string                       { return "proto" }

func call(channel *grpc.ClientConn, method string, headers []string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	var request, response string
	ctx = metadata.AppendToOutgoingContext(ctx, headers...)
	if err := channel.Invoke(ctx, method, &request, &response, grpc.ForceCodec(text{})); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return strconv.Itoa(int(status.Code(err)))
	}
	return response
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// serve responds to every method with the port, using xDS credentials.
func serve(port string) {
	credentials := must(xdscreds.NewServerCredentials(xdscreds.ServerOptions{FallbackCreds: insecure.NewCredentials()}))
	handle := func(_ any, stream grpc.ServerStream) error { return stream.SendMsg(&port) }
	server := must(xds.NewGRPCServer(grpc.Creds(credentials), grpc.ForceServerCodec(text{}), grpc.UnknownServiceHandler(handle)))
	panic(server.Serve(must(net.Listen("tcp", "127.0.0.1:"+port))))
}

func main() {
	credentials := insecure.NewCredentials()
	if len(os.Args) > 2 {
		serve(os.Args[2])
	} else if len(os.Args) > 1 {
		credentials = must(xdscreds.NewClientCredentials(xdscreds.ClientOptions{FallbackCreds: credentials}))
	}
	channels := map[string]*grpc.ClientConn{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		if channels[words[0]] == nil {
			channels[words[0]] = must(grpc.NewClient(words[0], grpc.WithTransportCredentials(credentials)))
		}
		count, _ := strconv.Atoi(words[2])
		results := make([]string, count)
		for i := range results {
			results[i] = call(channels[words[0]], words[1], words[3:])
		}
		fmt.Println(strings.Join(results, " "))
	}
}
