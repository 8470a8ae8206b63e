package main

import (
	"context"
	"log"
	"net"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	cachev1 "cacheclient/cacheservice/v1"
)

// plain serves Get and Set from a map, as a measure for nodes: what grpc-go does by itself.
type plain struct {
	cachev1.UnimplementedCacheServiceServer
	mutex  sync.RWMutex
	values map[string][]byte
}

func (server *plain) Get(_ context.Context, request *cachev1.GetRequest) (*cachev1.GetResponse, error) {
	server.mutex.RLock()
	defer server.mutex.RUnlock()
	value, found := server.values[request.Key]
	if !found {
		return &cachev1.GetResponse{Outcome: cachev1.GetOutcome_GET_OUTCOME_MISS}, nil
	}
	return &cachev1.GetResponse{Outcome: cachev1.GetOutcome_GET_OUTCOME_HIT, Value: value}, nil
}

func (server *plain) Set(_ context.Context, request *cachev1.SetRequest) (*cachev1.SetResponse, error) {
	server.mutex.Lock()
	defer server.mutex.Unlock()
	server.values[request.Key] = request.Value
	return &cachev1.SetResponse{Outcome: cachev1.SetOutcome_SET_OUTCOME_STORED}, nil
}

// serve ends gracefully on SIGTERM: it answers what it has, and says before that it accepts no more.
func serve(address string) {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		log.Fatal(err)
	}
	server, state := grpc.NewServer(), health.NewServer()
	cachev1.RegisterCacheServiceServer(server, &plain{values: map[string][]byte{}})
	grpc_health_v1.RegisterHealthServer(server, state)
	told := make(chan os.Signal, 1)
	signal.Notify(told, syscall.SIGTERM)
	go func() {
		<-told
		state.Shutdown()
		server.GracefulStop()
	}()
	if err := server.Serve(listener); err != nil {
		log.Fatal(err)
	}
}
