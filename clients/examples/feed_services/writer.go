// The writer takes posts at POST /posts, and stores them for the other services.
package main

import (
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	"cacheservice"
)

const (
	feedLength = 10_000
	week       = 7 * 24 * time.Hour
)

type Post struct {
	ID     int64  `json:"id"`
	Author string `json:"author"`
	Text   string `json:"text"`
}

var errRepeated = errors.New("this repeats the author's last post")

// write stores a post, unless it repeats its author's last one, as after a double click.
func write(ctx context.Context, cache *cacheservice.Client, post *Post) (err error) {
	// Without the lock, both clicks could pass the check.
	lock, err := cache.Lock(ctx, "lock:"+post.Author, 30*time.Second)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, lock.Unlock(ctx)) }()
	ctx = lock.Context() // It ends if the lock is lost, but not if the author hangs up.

	posts, texts := cacheservice.Typed[*Post](cache), cacheservice.Text(cache)
	if last, err := texts.Get(ctx, "last:"+post.Author); last == post.Text {
		return errRepeated
	} else if err != nil && !errors.Is(err, cacheservice.ErrCacheMiss) {
		return err
	}
	if post.ID, err = cache.Increment(ctx, "last-id", 1, 0); err != nil {
		return err
	}
	if _, err := posts.Set(ctx, fmt.Sprint("post:", post.ID), post, cacheservice.TTL(week)); err != nil {
		return err
	}
	scores := map[int64]float64{post.ID: float64(post.ID)}
	if _, err := cache.SortedSet[int64]("feed").Add(ctx, scores, cacheservice.KeepHighest(feedLength)); err != nil {
		return err
	}
	// A topic may lose messages, so what must be counted exactly goes through a list.
	if _, err := texts.List("unscored").Push(ctx, []string{post.Author}); err != nil {
		return err
	}
	if _, err := texts.Set(ctx, "last:"+post.Author, post.Text, cacheservice.TTL(week)); err != nil {
		return err
	}
	return announce(ctx, posts, post)
}

// announce may publish a post twice, which does the moderator no harm.
func announce(ctx context.Context, posts cacheservice.Cache[*Post], post *Post) (err error) {
	for range 3 {
		if _, err = posts.Publish(ctx, "posts", post); !errors.Is(err, cacheservice.ErrOutcomeUnknown) {
			break
		}
		fmt.Println("unknown whether published:", post.ID)
	}
	return err
}

func main() {
	timeout, err := time.ParseDuration(os.Getenv("TIMEOUT_SECONDS") + "s")
	if err != nil {
		log.Fatal(err)
	}
	cache, err := cacheservice.New(cacheservice.Config{Addresses: strings.Split(os.Getenv("CACHE"), ","), Timeout: timeout})
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("POST /posts", func(w http.ResponseWriter, r *http.Request) {
		r.Body = http.MaxBytesReader(w, r.Body, 4096)
		post := Post{Author: r.FormValue("author"), Text: r.FormValue("text")}
		if post.Author == "" || len(post.Author) > 64 || post.Text == "" || !utf8.ValidString(post.Author+" "+post.Text) {
			http.Error(w, "send a form of at most 4 KiB in UTF-8, with text and an author of 1 to 64 bytes", http.StatusBadRequest)
			return
		}
		switch err := write(r.Context(), cache, &post); {
		case errors.Is(err, errRepeated):
			http.Error(w, err.Error(), http.StatusConflict)
		case err != nil:
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		default:
			w.WriteHeader(http.StatusCreated)
			json.MarshalWrite(w, post)
		}
	})
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("ready", listener.Addr())
	log.Fatal(http.Serve(listener, nil))
}
