// A grpc-go client for test_grpc_clients.py, which describes the protocol on stdin and stdout.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	_ "google.golang.org/grpc/xds"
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

func main() {
	channels := map[string]*grpc.ClientConn{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		if channels[words[0]] == nil {
			channel, err := grpc.NewClient(words[0], grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				panic(err)
			}
			channels[words[0]] = channel
		}
		count, _ := strconv.Atoi(words[2])
		results := make([]string, count)
		for i := range results {
			results[i] = call(channels[words[0]], words[1], words[3:])
		}
		fmt.Println(strings.Join(results, " "))
	}
}
