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
	// These are parts of the codes with which AWS reports an overload under the status 400.
	awsOutages = []string{"Throttl", "Throughput", "RequestLimitExceeded", "RequestTimeout", "TooManyRequests"}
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

// failure returns the outcome of a loader that has failed.
func (l load) failure(err error) (result outcome) {
	defer func() {
		if cause := recover(); cause != nil {
			result = outcome{err: err, kind: otherError}
			l.cluster.log.Error("cacheservice: Config.IsOutage or a method of a loader's error panicked", "panic", cause)
		}
	}()
	return outcome{err: err, kind: l.isOutage.find(err, maxWrapping).kind}
}

// predicate is Config.IsOutage, and may be nil.
type predicate func(error) (isOutage, ok bool)

type finding struct {
	kind pb.ErrorKind
	// isFirm says that the kind is from the predicate or a database's code, and so outranks the errors that wrap it.
	isFirm bool
}

// find follows docs/guides/caching-functions.md#which-error-decides.
func (p predicate) find(err error, depth int) finding {
	if err == nil || depth == 0 {
		return finding{kind: otherError}
	}
	if p != nil {
		if isOutage, ok := p(err); ok && isOutage {
			return finding{outageError, true}
		} else if ok {
			return finding{answerError, true}
		}
	}
	own, coded := ownKind(err), sqlKind(sqlStateOf(err))
	if own == answerError {
		return finding{kind: own}
	}
	if coded == outageError || coded == answerError {
		return finding{coded, true}
	}
	inner := p.findInGroup(wrappedBy(err), depth-1)
	switch {
	case inner.isFirm:
		return inner
	case coded != unknownError:
		return finding{coded, true}
	}
	return finding{kind: cmp.Or(own, inner.kind)}
}

// findInGroup lets one answer decide, but only all outages.
func (p predicate) findInGroup(members []error, depth int) finding {
	var findings []finding
	has := map[pb.ErrorKind]bool{}
	for _, member := range members {
		found := p.find(member, depth)
		findings, has[found.kind] = append(findings, found), true
	}
	kind := outageIf(has[outageError] && !has[otherError])
	if has[answerError] {
		kind = answerError
	}
	return finding{kind, slices.Contains(findings, finding{kind, true})}
}

func wrappedBy(err error) []error {
	if name, _ := typeOf(err); name == "pgconn.ConnectError" {
		// Its group also has the refusal of TLS, after which pgx has tried without.
		if refusal, ok := errors.AsType[sqlError](err); ok {
			return []error{refusal}
		}
	}
	switch err := err.(type) {
	case interface{ WrappedErrors() []error }: // The Unwrap of go-multierror hides them.
		return err.WrappedErrors()
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}
	case interface{ Unwrap() []error }:
		return err.Unwrap()
	}
	return nil
}

// ownKind ignores an SQLSTATE, and the kinds of the errors that err wraps.
func ownKind(err error) pb.ErrorKind {
	name, value := typeOf(err)
	switch code := httpStatus(err, name, value); {
	case code == http.StatusRequestTimeout, code == http.StatusTooManyRequests, code >= 500 && code < 600:
		return outageError
	case code >= 400 && code < 500 && isThrottled(err):
		return outageError
	case code >= 400 && code < 500:
		return answerError
	}
	switch e := err.(type) {
	case *Error: // Of a nested call. That the cache denies it is not the origin's answer.
		return outageIf(isOutage(e) || e.Is(ErrLoadFailed) && e.Metadata["error_kind"] != "OTHER")
	case interface{ GRPCStatus() *status.Status }:
		return grpcKind(e.GRPCStatus().Code())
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
	case name == "pgconn.ConnectError":
		return outageIf(!errors.Is(err, context.Canceled))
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

// isThrottled finds the code of version 2 of AWS's SDK, which is on a wrapped error, or that of version 1.
func isThrottled(err error) bool {
	var code string
	if e, ok := err.(interface{ Code() string }); ok {
		code = e.Code()
	}
	for range maxWrapping {
		if e, ok := err.(interface{ ErrorCode() string }); ok {
			code = e.ErrorCode()
			break
		}
		err = errors.Unwrap(err)
	}
	return slices.ContainsFunc(awsOutages, func(part string) bool { return strings.Contains(code, part) })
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
