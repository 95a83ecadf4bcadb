package quorate

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"
)

// TLSFromEnv is exported for the tests of package quorate_test.
var TLSFromEnv = tlsFromEnv

// Streams outlive their key, and nodes end them at different times.
func TestALateRefusalOfAReplacedKeyIsRetried(t *testing.T) {
	current := "old"
	source := &keySource{fetch: func(context.Context) (string, error) { return current, nil }}
	source.refused, source.refusedAt = "old", time.Now().Add(-keyRefresh)
	if source.mayBeReplaced(t.Context(), "old") {
		t.Error("a key that wasn't replaced in time is retried")
	}
	current = "new"
	if !source.mayBeReplaced(t.Context(), "old") {
		t.Error("the new key isn't tried")
	}
}

func TestAnUnusableCAFileIsLogged(t *testing.T) {
	var log strings.Builder
	logger := slog.New(slog.NewTextHandler(&log, nil))
	// The first credentials need no handshake, so the call succeeds only if it falls back to them.
	transport := reloadingTLS{insecure.NewCredentials(), &tls.Config{}, filepath.Join(t.TempDir(), "ca.pem"), logger}
	conn, server := net.Pipe()
	defer conn.Close()
	server.Close()
	if _, _, err := transport.ClientHandshake(t.Context(), "broker", conn); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(log.String(), "ca.pem") {
		t.Errorf("the log doesn't name the file: %q", log.String())
	}
}
