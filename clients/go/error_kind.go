package cacheservice

import (
	"cmp"
	"context"
	"database/sql"
	sqldriver "database/sql/driver"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"reflect"
	"slices"
	"strings"
	"syscall"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

// This file tells what a loader's error means, by docs/guides/caching-functions.md#when-a-loader-fails. It knows the
// errors of common libraries without importing them. An error in doubt is no outage, or a revoked page might be served.

const (
	unknownError = pb.ErrorKind_ERROR_KIND_UNSPECIFIED
	outageError  = pb.ErrorKind_ERROR_KIND_OUTAGE
	answerError  = pb.ErrorKind_ERROR_KIND_ANSWER
	otherError   = pb.ErrorKind_ERROR_KIND_OTHER

	maxWrapping = 64
)

var (
	lostConnections = []error{
		syscall.ECONNREFUSED, syscall.ECONNRESET, syscall.ECONNABORTED, syscall.EPIPE, syscall.EHOSTUNREACH, syscall.EHOSTDOWN,
		syscall.ENETUNREACH, syscall.ENETDOWN, syscall.ENETRESET, io.ErrUnexpectedEOF, sql.ErrConnDone, sqldriver.ErrBadConn,
	}
	// These classes and codes are PostgreSQL's for connections, deadlocks, resources, timeouts, shutdowns and disks.
	outageSQLStates = []string{"08", "40", "53", "55P03", "57", "58"}
	// These are MySQL's and MariaDB's for the same.
	outageMySQLNumbers = []int{1040, 1041, 1053, 1203, 1205, 1213, 1226, 1317, 1927, 1969, 2002, 2003, 2006, 2013, 3024, 4031}
	// These have the SQLSTATE 02000, with which a procedure says that it has found no row.
	noDataMySQLNumbers = []int{1329, 1643}
	// Nothing but their whole text identifies these results of errors.New.
	sentinels = map[string]pb.ErrorKind{
		"record not found":               answerError, // GORM
		"no rows in result set":          answerError, // pgx before 5.7
		"pg: no rows in result set":      answerError, // go-pg
		"mongo: no documents in result":  answerError,
		"conn closed":                    outageError, // pgx
		"invalid connection":             outageError, // go-sql-driver/mysql
		"redis: connection pool timeout": outageError,
	}
)

// sqlError is an error of pgx or lib/pq.
type sqlError interface {
	error
	SQLState() string
}

// failure returns the outcome of a loader that has failed.
func (l load) failure(err error) (result outcome) {
	defer func() {
		if cause := recover(); cause != nil { // It may have been an answer, so even StaleIfError does not apply.
			result = outcome{err: err, kind: otherError}
			l.cluster.log.Error("cacheservice: Config.IsOutage or a method of a loader's error panicked", "panic", cause)
		}
	}()
	kind := l.isOutage.kindOf(err, maxWrapping)
	if kind == otherError && l.options.staleIfError > 0 {
		kind = outageError
	}
	return outcome{err: err, kind: kind}
}

// predicate is Config.IsOutage, and may be nil.
type predicate func(error) (isOutage, ok bool)

// kindOf returns the kind of the outermost error that is known. In a group, one answer decides, but only all outages do.
func (p predicate) kindOf(err error, depth int) pb.ErrorKind {
	if err == nil || depth == 0 {
		return otherError
	}
	if p != nil {
		if isOutage, ok := p(err); ok && isOutage {
			return outageError
		} else if ok {
			return answerError
		}
	}
	if kind := ownKind(err); kind != unknownError {
		return kind
	}
	switch err := err.(type) {
	case interface{ WrappedErrors() []error }: // The Unwrap of go-multierror hides them.
		return p.kindOfGroup(err.WrappedErrors(), depth-1)
	case interface{ Unwrap() error }:
		return p.kindOf(err.Unwrap(), depth-1)
	case interface{ Unwrap() []error }:
		return p.kindOfGroup(err.Unwrap(), depth-1)
	}
	return otherError
}

func (p predicate) kindOfGroup(members []error, depth int) pb.ErrorKind {
	var kinds []pb.ErrorKind
	for _, member := range members {
		kinds = append(kinds, p.kindOf(member, depth))
	}
	if slices.Contains(kinds, answerError) {
		return answerError
	}
	return outageIf(len(kinds) > 0 && !slices.Contains(kinds, otherError))
}

// ownKind ignores the errors that err wraps.
func ownKind(err error) pb.ErrorKind {
	name, value := typeOf(err)
	switch code := httpStatus(err, name, value); {
	case code == http.StatusRequestTimeout, code == http.StatusTooManyRequests, code >= 500 && code < 600:
		return outageError
	case code >= 400 && code < 500:
		return answerError
	}
	switch e := err.(type) {
	case *Error: // Of a nested call. That the cache denies it is not the origin's answer.
		return outageIf(isOutage(e) || e.Is(ErrLoadFailed) && e.Metadata["error_kind"] != "OTHER")
	case interface{ GRPCStatus() *status.Status }:
		return grpcKind(e.GRPCStatus().Code())
	case sqlError:
		return sqlKind(e.SQLState())
	case *net.DNSError:
		return outageIf(!errors.Is(e, context.Canceled))
	case *net.OpError:
		if _, ok := e.Err.(*os.SyscallError); ok { // Windows has numbers of its own.
			return outageError
		}
	case *url.Error:
		if e.Err == io.EOF { // The server has closed the connection.
			return outageError
		}
	case interface{ HasErrorLabel(string) bool }: // MongoDB
		if e.HasErrorLabel("NetworkError") {
			return outageError
		}
	}
	switch timeout, ok := err.(interface{ Timeout() bool }); {
	case ok && timeout.Timeout(), slices.Contains(lostConnections, err):
		return outageError
	case isNoRows(err), name == "ent.NotFoundError":
		return answerError
	case name == "connect.Error":
		if code, ok := connectCode(err); ok {
			return grpcKind(code)
		}
	case name == "pgconn.ConnectError": // Its group also has the refusal of TLS, after which pgx has tried without.
		if refusal, ok := errors.AsType[sqlError](err); ok {
			return sqlKind(refusal.SQLState())
		}
		return outageIf(!errors.Is(err, context.Canceled))
	case name == "mysql.MySQLError" && slices.Contains(noDataMySQLNumbers, number(value, "Number")):
		return answerError
	case name == "mysql.MySQLError":
		return outageIf(slices.Contains(outageMySQLNumbers, number(value, "Number")))
	case name == "errors.errorString":
		return sentinels[err.Error()]
	}
	return unknownError
}

// isNoRows is errors.Is without the errors that err wraps.
func isNoRows(err error) bool {
	matcher, ok := err.(interface{ Is(error) bool })
	return err == sql.ErrNoRows || ok && matcher.Is(sql.ErrNoRows)
}

func outageIf(isOutage bool) pb.ErrorKind {
	if isOutage {
		return outageError
	}
	return otherError
}

func grpcKind(code codes.Code) pb.ErrorKind {
	switch code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted:
		return outageError
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.FailedPrecondition,
		codes.OutOfRange, codes.Unimplemented, codes.Unauthenticated:
		return answerError
	}
	return otherError
}

func sqlKind(state string) pb.ErrorKind {
	if state == "02000" || state == "P0002" { // No data.
		return answerError
	}
	return outageIf(slices.ContainsFunc(outageSQLStates, func(prefix string) bool { return strings.HasPrefix(state, prefix) }))
}

// httpStatus returns the status that the error carries, or 0.
func httpStatus(err error, name string, value reflect.Value) int {
	switch e := err.(type) {
	case interface{ StatusCode() int }:
		return e.StatusCode()
	case interface{ HTTPStatusCode() int }: // AWS
		return e.HTTPStatusCode()
	case interface{ HTTPCode() int }: // Google Cloud
		return e.HTTPCode()
	case interface{ GetStatus() int }: // Huma
		return e.GetStatus()
	}
	if name == "echo.HTTPError" || name == "fiber.Error" || name == "googleapi.Error" {
		return number(value, "Code")
	}
	response := reflect.Indirect(fieldOf(value, "Response")) // An http.Response, as in oauth2 and go-github.
	return cmp.Or(number(value, "StatusCode"), number(value, "HTTPStatusCode"), number(response, "StatusCode"))
}

// connectCode calls a method whose result has a type of Connect's own, with the numbers of gRPC.
func connectCode(err error) (codes.Code, bool) {
	if method := reflect.ValueOf(err).MethodByName("Code"); method.IsValid() {
		return codes.Code(method.Call(nil)[0].Uint()), true
	}
	return 0, false
}

// typeOf returns a name such as "mysql.MySQLError", and the value, both without a pointer.
func typeOf(err error) (string, reflect.Value) {
	return strings.TrimPrefix(reflect.TypeOf(err).String(), "*"), reflect.Indirect(reflect.ValueOf(err))
}

// fieldOf returns a field of a struct, or the zero Value.
func fieldOf(value reflect.Value, name string) (found reflect.Value) {
	if value.Kind() == reflect.Struct {
		if field, ok := value.Type().FieldByName(name); ok {
			found, _ = value.FieldByIndexErr(field.Index) // An embedded pointer may be nil.
		}
	}
	return found
}

// number returns an integer field of a struct, or 0.
func number(value reflect.Value, name string) int {
	switch found := fieldOf(value, name); {
	case found.CanInt():
		return int(found.Int())
	case found.CanUint():
		return int(found.Uint())
	}
	return 0
}
