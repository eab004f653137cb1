// What example/ does not meet at real nodes. Projects that copy narad.go need not copy this.
package narad

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

type page struct {
	status int
	body   string
}

func TestOnlyANodeConfirms(t *testing.T) {
	pages := []page{
		{200, "<html>We are back soon.</html>"},
		{200, ""},
		{200, `{"ok":true}`},
		{202, "queued"},
		{302, ""},
		{307, ""},
		{404, `{"error":{"code":"NotFound","message":"no backend"}}`},
	}

	for _, page := range pages {
		proxy := startProxy(t, page)
		client := &Client{URLs: []string{proxy.URL}, HTTP: proxy.Client()}

		for _, route := range []string{"produce", "leases", "ack", "nack", "extend", "postpone"} {
			var refusal *Error
			_, err := client.attempt(context.Background(), "jobs", route, nil, []byte("1"))
			if !errors.As(err, &refusal) || refusal.Code != "proxy" || !isTransient(err) {
				t.Errorf("%s takes %v for %v", route, page, err)
			}
		}
	}
}

func startProxy(t *testing.T, page page) *httptest.Server {
	serve := func(response http.ResponseWriter, request *http.Request) {
		if request.URL.Path == "/login" {
			t.Errorf("the redirect %d was followed", page.status)
		}

		response.Header().Set("Location", "/login")
		response.WriteHeader(page.status)
		_, _ = io.WriteString(response, page.body)
	}

	proxy := httptest.NewServer(http.HandlerFunc(serve))
	t.Cleanup(proxy.Close)
	return proxy
}

func TestAReasonHasNoFieldsOfAPanic(t *testing.T) {
	handle := func(context.Context, Job) error { panic(http.Header{"Authorization": {"secret"}}) }

	_, err := callHandler(context.Background(), handle, Job{})
	if !strings.HasSuffix(err.Error(), ": a value of type http.Header") {
		t.Error(err)
	}
}

func TestAnAuthorityInDER(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	defer server.Close()

	path := filepath.Join(t.TempDir(), "ca.crt")
	if err := os.WriteFile(path, server.Certificate().Raw, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := readAuthorities(path); err != nil {
		t.Error(err)
	}
}

func produceOnce(client *Client) error {
	_, err := client.attempt(context.Background(), "jobs", "produce", nil, nil)
	return err
}

func TestOnlyANodeRefusesForSure(t *testing.T) {
	busy := page{503, `{"error":{"code":"busy","hint":""}}`}

	for _, first := range []page{busy, {503, "away"}, {200, "away"}, {404, ""}} {
		pages := make(chan page, 2)
		pages <- first
		pages <- page{403, `{"error":{"code":"missingGrant","hint":""}}`}

		proxy := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, _ *http.Request) {
			next := <-pages
			out.WriteHeader(next.status)
			_, _ = io.WriteString(out, next.body)
		}))
		defer proxy.Close()

		client := &Client{URLs: []string{proxy.URL}, HTTP: proxy.Client()}
		err := client.Produce(context.Background(), "jobs", nil, nil)
		if err == nil || errors.Is(err, ErrUnknownOutcome) == (first == busy) {
			t.Errorf("%v ends in %v", first, err)
		}
	}
}

func TestOnlyWhatWasSentIsInDoubt(t *testing.T) {
	hangUp := func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
	server := httptest.NewServer(http.HandlerFunc(hangUp))
	defer server.Close()

	for _, scheme := range []string{"http", "https", "htp"} {
		address := strings.Replace(server.URL, "http", scheme, 1)
		err := produceOnce(&Client{URLs: []string{address}, HTTP: server.Client()})
		if err == nil || mayHaveHappened(err) != (scheme == "http") {
			t.Errorf("%s ends in %v", scheme, err)
		}
	}
}

func fromEnv(t *testing.T, server, mode, certsDir string) (*Client, error) {
	t.Setenv("NARAD_SERVER", server)
	t.Setenv("NARAD_TLS", mode)
	t.Setenv("NARAD_CERTS_DIR", certsDir)
	t.Setenv("NARAD_TOKEN", "")
	t.Setenv("NARAD_TOKEN_FILE", "")
	return FromEnv()
}

func TestTheScheme(t *testing.T) {
	for _, row := range []struct{ server, mode, certsDir, want string }{
		{"a:1", "", "", "http://a:3"},
		{"a:1", "required", "", "https://a:3"},
		{"a:1", "optional", "", "https://a:3"},
		{"a:1", "off", "unread", "http://a:3"},
		{"a:1", "yes", "", ""},
		{"http://a", "required", "", ""},
		{"htp://a", "", "", ""},
	} {
		client, err := fromEnv(t, row.server, row.mode, row.certsDir)
		if (err != nil) != (row.want == "") || (err == nil && client.URLs[0] != row.want) {
			t.Errorf("%v gives %v, %v", row, client, err)
		}
	}
}

func TestABalancerWithItsOwnCertificate(t *testing.T) {
	accept := func(response http.ResponseWriter, _ *http.Request) { response.WriteHeader(202) }
	balancer := httptest.NewTLSServer(http.HandlerFunc(accept))
	defer balancer.Close()

	dir, certificate := t.TempDir(), balancer.Certificate()
	if err := os.WriteFile(filepath.Join(dir, "ca.crt"), certificate.Raw, 0o600); err != nil {
		t.Fatal(err)
	}

	asNode := fmt.Sprint("127.0.0.1:", balancer.Listener.Addr().(*net.TCPAddr).Port-2)
	misnamed := strings.Replace(balancer.URL, "127.0.0.1", "localhost", 1)
	for _, server := range []string{balancer.URL, asNode, misnamed} {
		client, err := fromEnv(t, server, "", dir)
		if err != nil {
			t.Fatal(err)
		}
		if err := produceOnce(client); (err == nil) != (server == balancer.URL) {
			t.Errorf("%s ends in %v", server, err)
		}
	}

	if verifyPeer([]*x509.Certificate{certificate}, x509.NewCertPool(), "127.0.0.1") == nil {
		t.Error("an unknown authority is trusted")
	}
}
