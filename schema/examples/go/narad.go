// Package narad adds jobs to a Narad queue and runs them, over HTTP. Copy this file into your
// project; it needs Go 1.19 and nothing else. The program in example/ shows its use.
package narad

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// How long a node may stay silent, and how long a call is repeated at the others.
	callTimeout = 10 * time.Second
	giveUpAfter = time.Minute
	// A stop waits for the last poll, since an answer that is cut off would cost a delivery.
	pollWait = time.Second
	// Below the 5 s for which a restarted node keeps its leases.
	pauseMax = time.Second
	// A node's answers are smaller, and it keeps no more of a reason or a detail.
	answerMaxBytes = 16 << 20
	reasonMaxBytes = 512
	detailMaxBytes = 4096
	// Every node's certificate has this name, whatever its address.
	nodeName = "node.narad.internal"
)

// ErrUnknownOutcome wraps the error of a call that may have taken effect.
var ErrUnknownOutcome = errors.New("it may or may not have happened")

// unsentError is the failure of a request that has not left this process.
type unsentError struct{ error }

func (e unsentError) Unwrap() error { return e.error }

// Error is a node's refusal. Narad's manual lists the codes.
type Error struct {
	Status              int
	Code, Message, Hint string
}

func (e *Error) Error() string { return fmt.Sprintf("%s (%s); %s", e.Message, e.Code, e.Hint) }

// Client can be shared by goroutines.
type Client struct {
	URLs  []string // of the nodes' HTTP ports, or of a load balancer
	Token string
	// How long a lease lasts if the worker dies. It is extended after a third of that.
	Visibility time.Duration
	HTTP       *http.Client
	current    atomic.Uint32
}

// FromEnv reads NARAD_SERVER, NARAD_TLS, NARAD_CERTS_DIR, and NARAD_TOKEN or NARAD_TOKEN_FILE. A
// server is a URL, or the host:port of a client port, with HTTP two ports higher.
func FromEnv() (*Client, error) {
	transport := &http.Transport{MaxIdleConnsPerHost: 1024, IdleConnTimeout: 30 * time.Second}
	client := &Client{Token: os.Getenv("NARAD_TOKEN"), HTTP: &http.Client{Transport: transport}}
	client.Visibility = 30 * time.Second

	if path := os.Getenv("NARAD_TOKEN_FILE"); path != "" {
		token, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		client.Token = strings.Trim(string(token), "\ufeff \r\n")
	}

	mode, dir := strings.TrimSpace(os.Getenv("NARAD_TLS")), os.Getenv("NARAD_CERTS_DIR")
	scheme := "http://"
	if mode == "optional" || mode == "required" || (mode == "" && dir != "") {
		scheme = "https://"
	} else if mode != "" && mode != "off" {
		return nil, errors.New("NARAD_TLS is off, optional or required")
	}

	servers := os.Getenv("NARAD_SERVER")
	if servers == "" {
		servers = "127.0.0.1:7420"
	}
	nodes := map[string]bool{}
	for _, server := range strings.Split(servers, ",") {
		address, err := parseServer(strings.TrimSpace(server), scheme)
		if err != nil {
			return nil, err
		}
		if address.Scheme == "http" && mode == "" && client.Token != "" {
			return nil, errors.New("a login needs TLS; set NARAD_CERTS_DIR, or NARAD_TLS=off")
		} else if address.Scheme == "http" && mode != "" && mode != "off" {
			return nil, fmt.Errorf("%s has no TLS; use https, or NARAD_TLS=off", address.Redacted())
		}

		nodes[address.Host] = !strings.Contains(server, "://")
		client.URLs = append(client.URLs, strings.TrimSuffix(address.String(), "/"))
	}

	if dir != "" && (mode != "off" || strings.Contains(servers, "https://")) {
		roots, err := readAuthorities(filepath.Join(dir, "ca.crt"))
		if err != nil {
			return nil, fmt.Errorf("no certificate: %w; check NARAD_CERTS_DIR", err)
		}
		trust(transport, roots, nodes)
	}
	return client, nil
}

// trust accepts a node everywhere, and a load balancer at the addresses that are not in nodes.
func trust(transport *http.Transport, roots *x509.CertPool, nodes map[string]bool) {
	transport.TLSClientConfig = &tls.Config{RootCAs: roots, ServerName: nodeName}

	transport.DialTLSContext = func(ctx context.Context, network, to string) (net.Conn, error) {
		config := transport.TLSClientConfig.Clone()
		if !nodes[to] {
			// Go's own check knows only one name, so verifyPeer takes its place.
			config.ServerName, _, _ = net.SplitHostPort(to)
			config.InsecureSkipVerify = true
			config.VerifyConnection = func(state tls.ConnectionState) error {
				return verifyPeer(state.PeerCertificates, config.RootCAs, config.ServerName)
			}
		}

		dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: callTimeout}, Config: config}
		return dialer.DialContext(ctx, network, to)
	}
}

func verifyPeer(chain []*x509.Certificate, roots *x509.CertPool, host string) (err error) {
	// An empty name would match every certificate.
	if host == "" {
		host = nodeName
	}

	intermediates := x509.NewCertPool()
	for _, certificate := range chain[1:] {
		intermediates.AddCert(certificate)
	}

	// Without Roots, the system's count.
	for _, options := range []x509.VerifyOptions{
		{DNSName: nodeName, Roots: roots}, {DNSName: host}, {DNSName: host, Roots: roots},
	} {
		options.Intermediates = intermediates
		if _, err = chain[0].Verify(options); err == nil {
			break
		}
	}
	return err
}

func readAuthorities(path string) (*x509.CertPool, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	roots := x509.NewCertPool()
	if authority, err := x509.ParseCertificate(content); err == nil {
		roots.AddCert(authority)
	} else if !roots.AppendCertsFromPEM(bytes.TrimPrefix(content, []byte("\ufeff"))) {
		return nil, fmt.Errorf("cannot read PEM or DER from %s", path)
	}
	return roots, nil
}

func parseServer(server, scheme string) (*url.URL, error) {
	if !strings.Contains(server, "://") {
		host, port, _ := net.SplitHostPort(server)
		number, err := strconv.Atoi(port)
		if err != nil {
			return nil, fmt.Errorf("the server %q is neither host:port nor a URL", server)
		}
		server = scheme + net.JoinHostPort(host, strconv.Itoa(number+2))
	}

	address, err := url.Parse(server)
	if err != nil || address.Host == "" || (address.Scheme != "http" && address.Scheme != "https") {
		return nil, errors.New("a server's URL needs http:// or https://, and a host")
	}
	return address, nil
}

// Produce returns when the job is on disk. Its options are those of the route `produce`, such as
// key, delay and dedup_id, or nil. Without a dedup_id, a lost answer can store the job twice.
func (c *Client) Produce(ctx context.Context, topic string, value []byte, options url.Values) error {
	_, err := c.call(ctx, topic, "produce", options, value)
	return err
}

// Job is what a handler gets.
type Job struct {
	Value      []byte `json:"-"`
	Partition  int    `json:"partition"`
	Offset     uint64 `json:"offset"`
	Deliveries int    `json:"deliveries"`
}

type lease struct {
	Job
	Payload  string `json:"payload"`
	Encoding string `json:"payload_encoding"`
	Handle   string `json:"receipt_handle"`
}

// Handler returns nil to ack its job. After an error or a panic the job is retried, so give the
// topic a retry backoff. Its context ends if the lease is lost, and not at the worker's stop.
type Handler func(ctx context.Context, job Job) error

// Work runs jobs until ctx ends, and then waits for the running ones. It outlives outages, and
// returns an error only for what needs a person, such as an unknown topic.
func (c *Client) Work(ctx context.Context, topic string, concurrency int, handle Handler) error {
	if concurrency < 1 {
		return errors.New("the concurrency must be at least 1")
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()

	ends := make(chan error)
	for slot := 0; slot < concurrency; slot++ {
		go func() { ends <- c.workInSlot(ctx, topic, handle) }()
	}

	var first error
	for slot := 0; slot < concurrency; slot++ {
		if err := <-ends; err != nil && first == nil {
			first = err
			stop()
		}
	}
	return first
}

func (c *Client) workInSlot(ctx context.Context, topic string, handle Handler) error {
	poll := url.Values{"max": {"1"}, "wait": {pollWait.String()}}
	poll.Set("visibility", c.Visibility.String())

	for ctx.Err() == nil {
		answer, err := c.attempt(context.Background(), topic, "leases", poll, nil)
		if err != nil && !isTransient(err) {
			return err
		}
		if err != nil {
			log.Printf("cannot consume %s, still trying: %v", topic, err)
			pause(ctx, pauseMax)
		}
		if len(answer) == 0 {
			continue
		}

		leased, err := parseLease(answer)
		if err != nil {
			return err
		}
		c.run(ctx, topic, leased, handle)
	}
	return nil
}

func parseLease(answer []byte) (leased lease, err error) {
	if err = json.Unmarshal(answer, &leased); err != nil {
		return leased, fmt.Errorf("the answer is not a node's: %w", err)
	}

	leased.Value = []byte(leased.Payload)
	if leased.Encoding == "base64" {
		leased.Value, err = base64.StdEncoding.DecodeString(leased.Payload)
	}
	return leased, err
}

// run settles a job as its handler ends. A job that a stop has met goes back uncounted.
func (c *Client) run(worker context.Context, topic string, leased lease, handle Handler) {
	name := fmt.Sprintf("%s/%d@%d", topic, leased.Partition, leased.Offset)
	ctx, end := context.WithCancel(context.Background())
	go c.keepAlive(ctx, end, topic, leased.Handle)

	var stack, body []byte
	failure := worker.Err()
	if failure == nil {
		stack, failure = callHandler(ctx, handle, leased.Job)
	}
	end()

	route, query := "ack", url.Values{"receipt_handle": {leased.Handle}}
	if failure != nil && worker.Err() != nil {
		route = "postpone"
		query.Set("delay", "0")
	} else if failure != nil {
		route = "nack"
		query.Set("reason", fmt.Sprintf("%.*s", reasonMaxBytes, failure))
		if stack != nil {
			body, _ = json.Marshal(map[string]string{"detail": fmt.Sprintf("%.*s", detailMaxBytes, stack)})
		}
		log.Printf("%s failed in delivery %d: %q", name, leased.Deliveries, failure)
	}

	if _, err := c.call(context.Background(), topic, route, query, body); err != nil {
		log.Printf("%s may be delivered again: %v", name, err)
	}
}

// callHandler also returns the stack of a panic, with the innermost frames first.
func callHandler(ctx context.Context, handle Handler, job Job) (stack []byte, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("the handler panicked: %s", describePanic(cause))
			stack = debug.Stack()
		}
	}()
	return nil, handle(ctx, job)
}

// describePanic leaves out the fields of a value, which may hold secrets.
func describePanic(cause any) string {
	switch cause.(type) {
	case string, int, error, fmt.Stringer:
		return fmt.Sprint(cause)
	default:
		return fmt.Sprintf("a value of type %T", cause)
	}
}

func (c *Client) keepAlive(ctx context.Context, lose func(), topic, handle string) {
	query := url.Values{"receipt_handle": {handle}, "visibility": {c.Visibility.String()}}

	for pause(ctx, c.Visibility/3) {
		var refusal *Error
		_, err := c.call(ctx, topic, "extend", query, nil)
		if errors.As(err, &refusal) && refusal.Code == "staleLease" {
			lose()
		}
	}
}

// call repeats a request through restarts and moves.
func (c *Client) call(ctx context.Context, topic, route string, query url.Values, body []byte) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, giveUpAfter)
	defer cancel()

	isInDoubt := false
	for wait := 10 * time.Millisecond; ; wait *= 2 {
		answer, err := c.attempt(ctx, topic, route, query, body)
		if err == nil {
			return answer, nil
		}

		isInDoubt = isInDoubt || mayHaveHappened(err)
		if wait > pauseMax {
			wait = pauseMax
		}
		if isTransient(err) && pause(ctx, wait) {
			continue
		}

		// The refusal of a repeat does not undo a job that an earlier attempt has stored.
		if isInDoubt && (isTransient(err) || route == "produce") {
			err = fmt.Errorf("%w: %v", ErrUnknownOutcome, err)
		}
		return nil, err
	}
}

// attempt asks the current node, and makes the next one current if that fails.
func (c *Client) attempt(ctx context.Context, topic, route string, query url.Values, body []byte) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	at := c.current.Load()
	path := "/v1/topics/" + url.PathEscape(topic) + "/" + route + "?" + query.Encode()
	answer, err := c.post(ctx, route, c.URLs[at]+path, body)

	if err != nil && isTransient(err) {
		c.current.CompareAndSwap(at, (at+1)%uint32(len(c.URLs)))
	}
	return answer, err
}

func (c *Client) post(ctx context.Context, route, address string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, address, bytes.NewReader(body))
	if err != nil {
		return nil, &Error{Code: "invalid", Message: err.Error(), Hint: "check the URL"}
	}
	if c.Token != "" {
		request.Header.Set("Authorization", "Bearer "+c.Token)
	}

	response, err := c.send(request)
	if err != nil && strings.Contains(err.Error(), "x509: ") {
		return nil, &Error{Code: "refused", Message: err.Error(), Hint: "check NARAD_CERTS_DIR"}
	} else if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	answer, err := io.ReadAll(io.LimitReader(response.Body, answerMaxBytes))
	if err != nil {
		return nil, err
	}
	if !isSuccess(route, response, answer) {
		return nil, parseError(response, answer)
	}
	return answer, nil
}

func (c *Client) send(request *http.Request) (*http.Response, error) {
	// No node redirects. Following would drop the job, and could send the token in clear text.
	direct := *c.HTTP
	direct.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

	var hasConnected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { hasConnected.Store(true) }}
	response, err := direct.Do(request.WithContext(httptrace.WithClientTrace(request.Context(), trace)))

	// Another kind of transport may send without reporting its connection.
	_, isTraced := direct.Transport.(*http.Transport)
	if err != nil && (isTraced || direct.Transport == nil) && !hasConnected.Load() {
		return nil, unsentError{err}
	}
	return response, err
}

// isSuccess accepts only what a node sends, since a proxy's default page has the status 200 too.
func isSuccess(route string, response *http.Response, answer []byte) bool {
	switch route {
	case "produce":
		return response.StatusCode == http.StatusAccepted && len(answer) == 0
	case "leases":
		isLines := strings.HasPrefix(response.Header.Get("Content-Type"), "application/x-ndjson")
		hasLease := bytes.Contains(answer, []byte(`"receipt_handle":`))
		return response.StatusCode == http.StatusOK && (hasLease || (isLines && len(answer) == 0))
	default:
		return response.StatusCode == http.StatusNoContent
	}
}

func parseError(response *http.Response, answer []byte) *Error {
	var failure struct{ Error Error }
	err := json.Unmarshal(answer, &failure)

	// Many gateways' errors have a code and a message too, but no hint.
	if err != nil || failure.Error.Code == "" || !bytes.Contains(answer, []byte(`"hint":`)) {
		failure.Error = Error{
			Code:    "proxy",
			Message: fmt.Sprintf("the response %s is not a node's", response.Status),
			Hint:    "check the address, and the proxy's settings",
		}
	}

	failure.Error.Status = response.StatusCode
	return &failure.Error
}

func isTransient(err error) bool {
	var refusal *Error
	if !errors.As(err, &refusal) {
		return true
	}

	// A proxy without a backend may answer anything, even 404.
	isProxy := refusal.Code == "proxy" && refusal.Status != http.StatusRequestEntityTooLarge
	return isProxy || refusal.Status >= 500 || refusal.Code == "notMember"
}

func mayHaveHappened(err error) bool {
	var refusal *Error
	if errors.As(err, &refusal) {
		// A proxy may show any page after it has passed the request on, unless that was too large.
		if refusal.Code == "proxy" {
			return refusal.Status != http.StatusRequestEntityTooLarge
		}
		return refusal.Status >= 500 && (refusal.Status != 503 || refusal.Code == "closed")
	}

	var failure *net.OpError
	hasFailedDial := errors.As(err, &failure) && failure.Op == "dial"
	return !hasFailedDial && !errors.As(err, &unsentError{})
}

// pause returns false if ctx ends first.
func pause(ctx context.Context, length time.Duration) bool {
	timer := time.NewTimer(length)
	defer timer.Stop()

	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
		return true
	}
}
