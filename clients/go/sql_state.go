package cacheservice

import (
	"slices"
	"strings"

	pb "cacheservice/v1"
)

// All clients have these tables: see clients/conformance/vectors/errors.json.
var (
	// Lost connections, rollbacks, exhausted resources, cancellations, failures of I/O, and timeouts.
	outageStates = []string{"08", "40", "53", "57", "58", "25P03", "25P04", "55P03"}
	// Missing privileges, missing rows, and what a procedure raises.
	answerStates = []string{"42501", "02000", "P0001", "P0002", "45000"}
	// The same errors in MySQL and MariaDB, which give most of them the state HY000 or 42000.
	outageNumbers = []int{
		1021, 1037, 1038, 1040, 1041, 1047, 1053, 1135, 1203, 1205, 1213, 1226, 1317, 1927, 1969,
		2002, 2003, 2005, 2006, 2013, 2055, 3024, 3032, 3572, 4031, 9001,
	}
	answerNumbers = []int{1044, 1142, 1143, 1227, 1329, 1370, 1643, 1644}
)

// sqlError is an error of pgx or lib/pq.
type sqlError interface {
	error
	SQLState() string
}

// sqlStateOf returns the arguments of sqlKind for a driver's error.
func sqlStateOf(err error) (state string, mysqlNumber int) {
	if e, ok := err.(sqlError); ok {
		return e.SQLState(), 0
	}
	name, value := typeOf(err)
	if name != "mysql.MySQLError" {
		return "", 0
	}
	if field := fieldOf(value, "SQLState"); field.IsValid() { // Since version 1.7.
		if letters, ok := field.Interface().([5]byte); ok {
			state = string(letters[:])
		}
	}
	return state, number(value, "Number")
}

// sqlKind returns unknownError for a state that is a driver's own, such as HY000, and may stand for anything.
func sqlKind(state string, mysqlNumber int) pb.ErrorKind {
	switch {
	case slices.ContainsFunc(outageStates, func(prefix string) bool { return strings.HasPrefix(state, prefix) }):
		return outageError
	case slices.Contains(answerStates, state), slices.Contains(answerNumbers, mysqlNumber):
		return answerError
	case slices.Contains(outageNumbers, mysqlNumber):
		return outageError
	case mysqlNumber > 0, strings.IndexAny(state, "012345FPX") == 0:
		return otherError
	}
	return unknownError
}
