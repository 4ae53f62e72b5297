// Tests of Consul's Go client against a cluster of three nodes, which test_go_api.py runs.
package client

import (
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

const patience = 60 * time.Second

var (
	addresses  = strings.Fields(os.Getenv("NODES"))
	management = os.Getenv("MANAGEMENT_TOKEN") // empty with ACLs disabled
	token      = os.Getenv("APPLICATION_TOKEN")
)

func connect(address, token string) *api.Client {
	return must(api.NewClient(&api.Config{Address: address, Token: token}))
}

// node returns a client of one node with the token of an application.
func node(number int) *api.Client { return connect(addresses[number], token) }

func admin(number int) *api.Client { return connect(addresses[number], management) }

func ok(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	ok(err)
	return value
}

// result drops the metadata of a response.
func result[T, M any](value T, _ M, err error) T { return must(value, err) }

func errorOf[T, M any](_ T, _ M, err error) error { return err }

func equal[T any](t *testing.T, want, got T) {
	t.Helper()
	if !reflect.DeepEqual(want, got) {
		t.Errorf("want %+v, got %+v", want, got)
	}
}

func rejected(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("want an error with %q, got %v", text, err)
	}
}

func receive[T any](t *testing.T, what string, channel <-chan T) T {
	t.Helper()
	select {
	case value := <-channel:
		return value
	case <-time.After(patience):
		t.Fatalf("timed out: %s", what)
		panic("unreachable")
	}
}

func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !holds(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out: %s", what)
		}
	}
}
