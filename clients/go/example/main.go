// Example is a web service with cached reads, which all its instances together load once.
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"time"

	"cacheservice"
)

func main() {
	client, err := cacheservice.New(cacheservice.Config{Addresses: []string{os.Getenv("CACHE")}})
	if err != nil {
		log.Fatal(err)
	}
	users := cacheservice.Typed[User](client)
	http.HandleFunc("GET /users/{id}", func(w http.ResponseWriter, r *http.Request) {
		id := r.PathValue("id")
		load := func(ctx context.Context) (User, error) { return queryUser(ctx, id) }
		user, err := users.GetOrLoad(r.Context(), "user:"+id, load, cacheservice.TTL(time.Minute))
		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
			return
		}
		json.NewEncoder(w).Encode(user)
	})
	log.Fatal(http.ListenAndServe(os.Getenv("LISTEN"), nil))
}

type User struct {
	ID   string `json:"id"`
	Name string `json:"name"`
}

// queryUser stands for a slow database.
func queryUser(ctx context.Context, id string) (User, error) {
	log.Printf("querying user %q", id)
	select {
	case <-time.After(100 * time.Millisecond):
		return User{ID: id, Name: "Ada"}, nil
	case <-ctx.Done():
		return User{}, ctx.Err()
	}
}
