// Reads operations on registers, counters and if_absent keys as JSON lines, and prints for each key
// whether its history is linearizable: Ok, Illegal, or Unknown if the search timed out.
//
// A failed write may take effect at any later time, or never. Leaving all of them open would make the search
// exponential. But the failed deletions, increments or claims of a key are interchangeable, so the model
// counts them, and applies one only when a result needs it.
package main

import (
	"encoding/json"
	"log"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// See Operation in history.py. A Value of 0 means absent, or false.
type operation struct {
	Action, Key, Error string
	Start, End         float64
	Value              int
}

type state struct{ value, pending int }

func step(before, input, _ any) (bool, any) {
	s, op := before.(state), input.(operation)
	if op.Error != "" && op.Action != "set" {
		return true, state{s.value, s.pending + 1}
	}
	// Moves to the value, provided that so many pending writes can have taken effect.
	apply := func(writes, value int) (bool, any) {
		return 0 <= writes && writes <= s.pending, state{value, s.pending - writes}
	}
	switch op.Action {
	case "set", "delete":
		return apply(0, op.Value)
	case "get":
		if op.Value == 0 && s.value != 0 {
			return apply(1, 0)
		}
		return op.Value == s.value, s
	case "incr":
		return apply(op.Value-1-s.value, op.Value)
	case "final":
		return apply(op.Value-s.value, op.Value)
	case "claim":
		return apply(1-op.Value-s.value, 1)
	}
	panic("unknown action " + op.Action)
}

func history(operations []operation) (result []porcupine.Operation) {
	for _, op := range operations {
		start, end := int64(op.Start*1e9), int64(op.End*1e9)
		if op.Error != "" {
			switch op.Action {
			case "get", "final":
				continue
			case "set":
				readsIt := func(other operation) bool { return other.Action == "get" && other.Value == op.Value }
				if !slices.ContainsFunc(operations, readsIt) {
					continue
				}
				end = math.MaxInt64
			default:
				end = start
			}
		}
		result = append(result, porcupine.Operation{Input: op, Call: start, Return: end})
	}
	return result
}

func main() {
	byKey := map[string][]operation{}
	for in := json.NewDecoder(os.Stdin); in.More(); {
		var op operation
		if err := in.Decode(&op); err != nil {
			log.Fatal(err)
		}
		byKey[op.Key] = append(byKey[op.Key], op)
	}
	model := porcupine.Model{Init: func() any { return state{} }, Step: step}
	results := map[string]porcupine.CheckResult{}
	for key, operations := range byKey {
		results[key] = porcupine.CheckOperationsTimeout(model, history(operations), time.Minute)
	}
	if err := json.NewEncoder(os.Stdout).Encode(results); err != nil {
		log.Fatal(err)
	}
}
