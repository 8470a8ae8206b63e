// A service on net/http or Fiber, for `python -m benchmarks frameworks`.
package main

import (
	"context"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/gofiber/fiber/v2"

	"cacheservice"
)

func main() {
	client, err := cacheservice.New(cacheservice.Config{Addresses: []string{os.Getenv("CACHE")}})
	if err != nil {
		log.Fatal(err)
	}
	users, address := cacheservice.Typed[string](client), "127.0.0.1:"+os.Getenv("PORT")
	user := func(ctx context.Context, id string) (string, error) {
		ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		defer cancel()
		query := func(context.Context) (string, error) {
			time.Sleep(20 * time.Millisecond)
			return "user " + id, nil
		}
		return users.GetOrLoad(ctx, "user:"+id, query, cacheservice.TTL(time.Second), cacheservice.Stale(time.Second))
	}
	if os.Args[1] == "net/http" {
		http.HandleFunc("GET /users/{id}", func(w http.ResponseWriter, r *http.Request) {
			if found, err := user(r.Context(), r.PathValue("id")); err != nil {
				w.WriteHeader(http.StatusServiceUnavailable)
			} else {
				w.Write([]byte(found))
			}
		})
		log.Fatal(http.ListenAndServe(address, nil))
	}
	app := fiber.New(fiber.Config{DisableStartupMessage: true})
	app.Get("/users/:id", func(c *fiber.Ctx) error {
		found, err := user(c.UserContext(), c.Params("id")) // Fiber reuses the id's memory.
		if err != nil {
			return c.SendStatus(http.StatusServiceUnavailable)
		}
		return c.SendString(found)
	})
	log.Fatal(app.Listen(address))
}
