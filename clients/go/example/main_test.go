package main

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"cacheservice"
	"cacheservice/cachetest"
)

func TestUsersExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		users := cacheservice.Typed[User](cachetest.New(t))
		if _, err := users.Set(t.Context(), "user:1", User{Name: "Ada"}, cacheservice.TTL(time.Hour)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour) // Takes no time.
		if _, err := users.Get(t.Context(), "user:1"); !errors.Is(err, cacheservice.ErrCacheMiss) {
			t.Fatalf("got %v", err)
		}
	})
}
