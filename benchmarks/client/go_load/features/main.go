// Features makes the calls of the Go client or of generated stubs, and those of rueidis.
//
//	features client|stubs GCRA UNLOCK
//
// benchmarks/features/workers.py describes the input and the output.
package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	ttl    = 600 * time.Second
	member = "member00010"
	page   = 1_000 // Of a scan.
)

var (
	smallValue = bytes.Repeat([]byte("x"), 100)
	five       = []string{"member00000", "member00004", "member00008", "member00012", "member00016"}
)

// An input is what a call works on. Only the features on many keys have keys and entries.
type input struct {
	key     string
	size    int
	value   []byte
	keys    []string
	entries map[string][]byte
}

// twin returns another key with the same owner.
func (in *input) twin() string { return "{" + in.key + "}:twin" }

// A call returns how many items it has read or changed.
type call func(ctx context.Context, in *input) int

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: features client|stubs GCRA UNLOCK")
	}
	connect := map[string]func(address string) map[string]call{
		"ours":   map[string]func(string) map[string]call{"client": clientCalls, "stubs": stubCalls}[os.Args[1]],
		"theirs": func(address string) map[string]call { return peerCalls(address, os.Args[2], os.Args[3]) },
	}
	connected := map[string]map[string]call{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Split(lines.Text(), "\t")
		number := func(index int) int { return must(strconv.Atoi(words[index])) }
		feature, side, address, callers := words[0], words[1], words[2], number(7)
		// After concurrent calls, rueidis would go on to pipeline those of a lone caller, which is slower.
		client := fmt.Sprint(address, " ", callers)
		if connected[client] == nil {
			connected[client] = connect[side](address)
		}
		fmt.Println(turn(connected[client][feature], inputs(feature, number(3), number(4), number(5)), number(6), callers))
	}
}

func inputs(feature string, size, keyLength, count int) []input {
	all, value := make([]input, count), bytes.Repeat([]byte("x"), size)
	for number := range all {
		in := input{key: fmt.Sprintf("user:%0*d", keyLength-5, number), size: size, value: value, entries: map[string][]byte{}}
		for each := 0; strings.HasSuffix(feature, "_many") && !strings.Contains(feature, ".") && each < size; each++ {
			in.keys = append(in.keys, fmt.Sprint(in.key, ":", each))
			in.entries[in.keys[each]] = smallValue
		}
		all[number] = in
	}
	return all
}

func turn(call call, inputs []input, calls, callers int) (seconds float64, items int64) {
	var group sync.WaitGroup
	var sum atomic.Int64
	began := time.Now()
	for first := range callers {
		group.Go(func() {
			for number := first; number < calls; number += callers {
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute) // As in a service.
				sum.Add(int64(call(ctx, &inputs[number%len(inputs)])))
				cancel()
			}
		})
	}
	group.Wait()
	return time.Since(began).Seconds(), sum.Load()
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func one(hasWorked bool) int {
	if hasWorked {
		return 1
	}
	return 0
}

func count[T any](all []T, hasWorked func(T) bool) (worked int) {
	for _, each := range all {
		worked += one(hasWorked(each))
	}
	return worked
}
