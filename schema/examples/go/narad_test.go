// What example/ does not meet at real nodes. Projects that copy narad.go need not copy this.
package narad

import (
	"context"
	"errors"
	"io"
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
