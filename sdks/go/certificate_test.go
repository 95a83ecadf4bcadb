package quorate_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
)

// writeCertificate writes a self-signed certificate for a host name, and its key.
func writeCertificate(f *fixture, name, certFile, keyFile string) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	f.ok(err)
	template := &x509.Certificate{DNSNames: []string{name}, NotAfter: time.Now().Add(time.Hour)}
	certificate := must(x509.CreateCertificate(rand.Reader, template, template, public, private))
	f.ok(os.WriteFile(certFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}), 0o600))
	key := must(x509.MarshalPKCS8PrivateKey(private))
	f.ok(os.WriteFile(keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o600))
}

func TestClientCertificateFromTheEnvironment(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	f, directory := &fixture{t, ctx, nil, ""}, t.TempDir()
	path := func(name string) string { return filepath.Join(directory, name) }
	writeCertificate(f, "broker", path("server.pem"), path("server.key"))
	writeCertificate(f, "first", path("client.pem"), path("client.key"))
	listener := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	defer listener.Close()
	f.ok(listener.SetDeadline(time.Now().Add(timeout)))
	t.Setenv("QUORATE_SERVER", listener.Addr().String())
	t.Setenv("QUORATE_SERVER_NAME", "broker")
	t.Setenv("QUORATE_CA_FILE", path("server.pem"))
	t.Setenv("QUORATE_KEY_FILE", "")
	t.Setenv("QUORATE_CERT_FILE", path("client.pem"))

	for keyFile, want := range map[string]string{
		"": "belong together", path("missing.key"): "missing.key", path("server.key"): "does not match",
	} {
		t.Setenv("QUORATE_CERT_KEY_FILE", keyFile)
		refusal := f.fails(errorOf(quorate.ConnectFromEnv(ctx)), quorate.ErrInvalidSetting)
		if !strings.Contains(refusal.Message, want) {
			t.Errorf("the key file %q is refused with %q, want %q", keyFile, refusal.Message, want)
		}
	}

	t.Setenv("QUORATE_CERT_KEY_FILE", path("client.key"))
	ended := make(chan error)
	go func() { ended <- errorOf(quorate.ConnectFromEnv(ctx)) }()
	defer func() {
		cancel()
		<-ended
	}()
	conn := tls.Server(must(listener.Accept()), &tls.Config{
		Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(path("server.pem"), path("server.key")))},
		ClientAuth:   tls.RequireAnyClientCert,
	})
	defer conn.Close()
	f.ok(conn.HandshakeContext(ctx))
	f.equal(conn.ConnectionState().PeerCertificates[0].DNSNames, []string{"first"})

	var log strings.Builder
	config := must(quorate.TLSFromEnv(slog.New(slog.NewTextHandler(&log, nil))))
	writeCertificate(f, "renewed", path("client.pem"), path("client.key"))
	f.equal(must(config.GetClientCertificate(nil)).Leaf.DNSNames, []string{"renewed"})
	f.equal(log.String(), "")
	f.ok(os.Remove(path("client.key")))
	f.equal(must(config.GetClientCertificate(nil)).Leaf.DNSNames, []string{"renewed"})
	f.equal(strings.Contains(log.String(), "client.key"), true)
}
