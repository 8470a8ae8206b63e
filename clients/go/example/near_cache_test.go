package main

import (
	"os"
	"strings"
	"testing"
	"time"

	"cacheservice"
)

func connect(addresses []string) (*cacheservice.Client, error) {
	return cacheservice.New(cacheservice.Config{
		Addresses: addresses,
		NearCache: cacheservice.NearCache{Prefixes: []string{"page:"}, MaxBytes: 64 << 20},
	})
}

func TestPagesAreKeptInTheProcess(t *testing.T) {
	addresses := os.Getenv("CACHESERVICE_TARGET")
	if addresses == "" {
		t.Skip("set CACHESERVICE_TARGET to the addresses of a cluster")
	}
	client, err := connect(strings.Split(addresses, ","))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	for began := time.Now(); client.NearCacheStats().Hits == 0; {
		if _, err := cacheservice.Text(client).Get(t.Context(), "page:home"); time.Since(began) > time.Minute {
			t.Fatalf("no read was local: %v", err)
		}
	}
}
