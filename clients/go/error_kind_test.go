package cacheservice

import (
	"context"
	"database/sql"
	sqldriver "database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

type withSQLState string

func (e withSQLState) Error() string    { return "SQLSTATE " + string(e) }
func (e withSQLState) SQLState() string { return string(e) }

type withStatus struct {
	error
	code int
}

func (e withStatus) StatusCode() int { return e.code }
func (e withStatus) Unwrap() error   { return e.error }

type withField struct {
	error
	StatusCode int
}

// withResponse is like the errors of oauth2 and go-github.
type withResponse struct {
	error
	Response *http.Response
}

// withLongField is like those of stripe-go and go-openai.
type withLongField struct {
	error
	HTTPStatusCode int
}

// multiError is like that of go-multierror, whose Unwrap does not lead to its members.
type multiError []error

func (e multiError) Error() string          { return "several errors" }
func (e multiError) Unwrap() error          { return errors.New("a chain") }
func (e multiError) WrappedErrors() []error { return e }

type noSuchUser struct{ error }

func (noSuchUser) Is(target error) bool { return target == sql.ErrNoRows }

// withCode is like the errors of AWS.
type withCode string

func (e withCode) Error() string     { return string(e) }
func (e withCode) ErrorCode() string { return string(e) }

type endless struct{ error }

func (e endless) Unwrap() error { return e }

func TestKindsOfErrors(t *testing.T) {
	plain, timeout := errors.New("a bug"), context.DeadlineExceeded
	for want, list := range map[pb.ErrorKind][]error{
		outageError: {
			timeout, os.ErrDeadlineExceeded, syscall.ECONNRESET, io.ErrUnexpectedEOF, sql.ErrConnDone, sqldriver.ErrBadConn,
			&net.OpError{Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}, &net.DNSError{}, &url.Error{Err: io.EOF},
			withSQLState("57014"), withSQLState("53300"), withSQLState("08006"), errors.New("invalid connection"),
			withStatus{plain, 408}, withStatus{plain, 429}, withStatus{sql.ErrNoRows, 500}, withStatus{timeout, 0},
			status.Error(codes.Unavailable, ""), status.Error(codes.ResourceExhausted, ""),
			ErrOriginBusy, ErrLoadFailed, ErrUnavailable, ErrOverloaded, errors.Join(timeout, ErrOriginBusy),
			withResponse{plain, &http.Response{StatusCode: 503}}, multiError{timeout, sql.ErrConnDone},
			withStatus{fmt.Errorf("GetItem: %w", withCode("ThrottlingException")), 400},
		},
		answerError: {
			sql.ErrNoRows, errors.New("record not found"), withSQLState("P0002"), withStatus{timeout, 404}, &withField{plain, 403},
			status.Error(codes.NotFound, ""), status.Error(codes.PermissionDenied, ""), errors.Join(timeout, plain, sql.ErrNoRows),
			&url.Error{Err: &withResponse{plain, &http.Response{StatusCode: 401}}}, &withLongField{plain, 404},
			multiError{sql.ErrNoRows, sql.ErrTxDone}, noSuchUser{plain}, withStatus{withCode("ValidationException"), 400},
		},
		otherError: {
			plain, context.Canceled, io.EOF, os.ErrNotExist, syscall.EACCES, withSQLState("42601"), withStatus{plain, 302},
			&net.DNSError{UnwrapErr: context.Canceled}, &net.OpError{Err: context.Canceled}, &url.Error{Err: plain},
			status.Error(codes.Internal, ""), status.Error(codes.Canceled, ""), ErrPermissionDenied, ErrCacheMiss,
			errors.Join(timeout, plain), KeyErrors{}, fmt.Errorf("only its text: %v", timeout), endless{plain},
			withResponse{plain, nil}, multiError{timeout, plain},
		},
	} {
		for _, err := range list {
			if got := predicate(nil).find(fmt.Errorf("wrapped: %w", err), maxWrapping).kind; got != want {
				t.Errorf("%#v is %v, want %v", err, got, want)
			}
		}
	}
}

func TestErrorVectors(t *testing.T) {
	type vector struct {
		State, Kind string
		Number      int
	}
	var vectors struct{ SQLStates, MySQL []vector }
	text, err := os.ReadFile("../conformance/vectors/errors.json")
	if err := errors.Join(err, json.Unmarshal(text, &vectors)); err != nil || len(vectors.SQLStates) == 0 || len(vectors.MySQL) == 0 {
		t.Fatal("no vectors:", err)
	}
	for _, v := range append(vectors.SQLStates, vectors.MySQL...) {
		if got := sqlKind(v.State, v.Number); !strings.HasSuffix(got.String(), strings.Replace(v.Kind, "UNKNOWN", "UNSPECIFIED", 1)) {
			t.Errorf("%v is %v", v, got)
		}
	}
}
