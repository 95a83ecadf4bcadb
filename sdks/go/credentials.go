package quorate

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"
)

// keyRefresh is the interval at which a key file is reread, and the time that a refused key has to be replaced.
const keyRefresh = 5 * time.Second

// keySource provides the bearer token of requests.
type keySource struct {
	fetch    func(context.Context) (string, error)
	isFile   bool
	isStatic bool

	mu        sync.Mutex
	cached    string // Only for a file.
	readAt    time.Time
	refused   string
	refusedAt time.Time
}

func (k *keySource) get(ctx context.Context) (string, *Error) {
	if !k.isFile {
		return k.read(ctx)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if time.Since(k.readAt) >= keyRefresh {
		// The previous key stays in use while the file is being replaced.
		if key, err := k.read(ctx); err == nil {
			k.cached = key
		} else if k.cached == "" {
			return "", err
		}
		k.readAt = time.Now()
	}
	return k.cached, nil
}

func (k *keySource) read(ctx context.Context) (string, *Error) {
	key, err := k.fetch(ctx)
	if err != nil {
		failure := newError(ErrUnauthenticated, "no API key or token: %w", err)
		failure.retryable = !k.isFile // An identity provider may recover.
		return "", failure
	}
	key = strings.TrimSpace(strings.TrimPrefix(key, "\ufeff"))
	if key == "" || strings.ContainsFunc(key, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return "", newError(ErrInvalidSetting, "the API key or token must be one word of ASCII characters")
	}
	return key, nil
}

// mayBeReplaced records that a node refused a key, and reports whether a retry may have another one.
func (k *keySource) mayBeReplaced(ctx context.Context, key string) bool {
	k.mu.Lock()
	k.readAt = time.Time{}
	k.mu.Unlock()
	if current, err := k.get(ctx); err == nil && current != key {
		return true
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.readAt = time.Time{} // The next attempt rereads the file.
	if k.refused != key || time.Since(k.refusedAt) > time.Minute {
		k.refused, k.refusedAt = key, time.Now()
	}
	return !k.isStatic && time.Since(k.refusedAt) < keyRefresh
}

func isLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// reloadingTLS reads the CA file for every new connection, so that clients follow a rotation of the authority.
type reloadingTLS struct {
	credentials.TransportCredentials // Trusts the file's first contents, for when the file is unusable.
	config                           *tls.Config
	caFile                           string
	logger                           *slog.Logger
}

func (r reloadingTLS) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	current, err := trusting(r.config, r.caFile)
	if err != nil {
		r.logger.Warn("quorate: can't reread the CA file; using its first contents", "error", err)
		current = r.TransportCredentials
	}
	return current.ClientHandshake(ctx, authority, conn)
}

func (r reloadingTLS) Clone() credentials.TransportCredentials { return r }

func trusting(config *tls.Config, caFile string) (credentials.TransportCredentials, error) {
	pem, err := os.ReadFile(caFile)
	if err != nil {
		return nil, newError(ErrInvalidSetting, "CA file: %w", err)
	}
	config = config.Clone()
	config.RootCAs = x509.NewCertPool()
	if !config.RootCAs.AppendCertsFromPEM(pem) {
		return nil, newError(ErrInvalidSetting, "the CA file %s holds no certificate in PEM format", caFile)
	}
	return credentials.NewTLS(config), nil
}

// tlsFromEnv reads the server name and the client certificate that the environment names.
func tlsFromEnv(logger *slog.Logger) (*tls.Config, error) {
	config := &tls.Config{ServerName: os.Getenv("QUORATE_SERVER_NAME")}
	certFile, keyFile := os.Getenv("QUORATE_CERT_FILE"), os.Getenv("QUORATE_CERT_KEY_FILE")
	if certFile == "" && keyFile == "" {
		return config, nil
	}
	if certFile == "" || keyFile == "" {
		return nil, newError(ErrInvalidSetting, "QUORATE_CERT_FILE and QUORATE_CERT_KEY_FILE belong together")
	}
	first, err := tls.LoadX509KeyPair(certFile, keyFile)
	if err != nil {
		return nil, newError(ErrInvalidSetting, "the client certificate %s with the key %s: %w", certFile, keyFile, err)
	}
	var latest atomic.Pointer[tls.Certificate]
	latest.Store(&first)
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		current, err := tls.LoadX509KeyPair(certFile, keyFile)
		if err != nil {
			// During a renewal, the two files don't match for a moment.
			logger.Warn("quorate: can't reread the client certificate; using the previous one",
				"file", certFile, "error", err)
			return latest.Load(), nil
		}
		latest.Store(&current)
		return &current, nil
	}
	return config, nil
}
