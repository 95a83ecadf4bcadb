// Package quoratetest starts throwaway Quorate nodes for tests:
//
//	client := quoratetest.Start(t).Connect(t)
//
// It runs the program that QUORATE_BIN names, or else "quorate" from PATH, and needs a Unix shell. The nodes listen on
// free loopback ports, and share nothing with the user's development cluster or contexts.
package quoratetest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	quorate "example.com/quorate/sdks/go"
)

// cleanUp stops the nodes and deletes their files when its input is closed. That also happens if the test process
// panics or is killed.
const cleanUp = `trap '' HUP INT TERM PIPE; cat > /dev/null; "$0" dev stop; status=$?; rm -rf "$1"; exit $status`

// Cluster is a running cluster.
type Cluster struct {
	// Servers lists the addresses for clients by node id, separated by commas.
	Servers string
	// KeyFile and CAFile hold the administrator's key and the certificate authority of a [Secure] cluster.
	KeyFile, CAFile string

	program   string
	directory string
	listening string // The nodes' own addresses, separated by commas.
	stop      func() error
}

type settings struct {
	nodes      int
	isSecure   bool
	advertised []string
}

// Option configures a cluster.
type Option func(*settings)

// WithNodes sets the number of nodes. The default is 1.
func WithNodes(count int) Option { return func(s *settings) { s.nodes = count } }

// Secure enforces access control, and gives the nodes TLS certificates.
func Secure() Option { return func(s *settings) { s.isSecure = true } }

// Advertise takes the address of a proxy for each node, in the order of their ids. The nodes give these to clients
// instead of their own, so that no client goes around the proxies. Forward them to [Cluster.ListenAddresses].
func Advertise(addresses ...string) Option { return func(s *settings) { s.advertised = addresses } }

// Start starts a cluster that is stopped when the test ends.
func Start(t testing.TB, options ...Option) *Cluster {
	t.Helper()
	c, err := NewCluster(options...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Stop(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// NewCluster starts a cluster that several tests can share, such as from TestMain. Call [Cluster.Stop] afterwards.
func NewCluster(options ...Option) (*Cluster, error) {
	s := settings{nodes: 1}
	for _, option := range options {
		option(&s)
	}
	program, err := exec.LookPath(cmp.Or(os.Getenv("QUORATE_BIN"), "quorate"))
	if err != nil {
		return nil, fmt.Errorf("quoratetest: put quorate in PATH, or set QUORATE_BIN: %w", err)
	}
	directory, err := os.MkdirTemp("", "quoratetest-")
	if err != nil {
		return nil, fmt.Errorf("quoratetest: %w", err)
	}
	c := &Cluster{program: program, directory: directory}
	if err := c.armCleanUp(); err != nil {
		return nil, errors.Join(fmt.Errorf("quoratetest: %w", err), os.RemoveAll(directory))
	}
	data := filepath.Join(directory, "data")
	arguments := []string{"dev", "--detach", "--output", "json", "--data", data, "--nodes", strconv.Itoa(s.nodes)}
	if s.isSecure {
		arguments = append(arguments, "--secure")
		c.KeyFile, c.CAFile = filepath.Join(data, "admin.key"), filepath.Join(data, "ca.pem")
	}
	advertised := strings.Join(s.advertised, ",")
	if advertised != "" {
		arguments = append(arguments, "--advertise", advertised)
	}
	var started struct{ Nodes []node }
	output, err := c.Run(arguments...)
	if err == nil {
		err = json.Unmarshal([]byte(output), &started)
	}
	if err != nil {
		c.Stop() // Fails if no node had started.
		return nil, err
	}
	c.listening = addressesOf(started.Nodes)
	c.Servers = cmp.Or(advertised, c.listening)
	return c, nil
}

// ListenAddresses returns the nodes' own addresses by node id, to which the proxies of [Advertise] must forward.
func (c *Cluster) ListenAddresses() []string { return strings.Split(c.listening, ",") }

func (c *Cluster) armCleanUp() error {
	var output bytes.Buffer
	shell := exec.Command("sh", "-c", cleanUp, c.program, c.directory)
	shell.Env, shell.Stdout, shell.Stderr = c.isolatedEnv(), io.Discard, &output
	input, err := shell.StdinPipe()
	if err != nil {
		return err
	}
	c.stop = sync.OnceValue(func() error {
		input.Close()
		if err := shell.Wait(); err != nil {
			return fmt.Errorf("quoratetest: quorate dev stop: %w: %s", err, &output)
		}
		return nil
	})
	return shell.Start()
}

func (c *Cluster) isolatedEnv() []string {
	env := slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "QUORATE_") })
	for _, name := range []string{"XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"} {
		env = append(env, name+"="+filepath.Join(c.directory, name))
	}
	return env
}

// Connect returns a client that is closed when the test ends. In a [Secure] cluster, it is the administrator unless the
// options give another key.
func (c *Cluster) Connect(t testing.TB, options ...quorate.Option) *quorate.Client {
	t.Helper()
	client, err := quorate.Connect(context.Background(), c.Servers, append(c.credentials(), options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func (c *Cluster) credentials() []quorate.Option {
	if c.KeyFile == "" {
		return nil
	}
	return []quorate.Option{quorate.WithKeyFile(c.KeyFile), quorate.WithCAFile(c.CAFile)}
}

// Env returns the NAME=value entries that make [quorate.ConnectFromEnv] connect a child process to the cluster.
func (c *Cluster) Env() []string {
	return []string{
		"QUORATE_SERVER=" + c.Servers, "QUORATE_KEY_FILE=" + c.KeyFile, "QUORATE_CA_FILE=" + c.CAFile,
		"QUORATE_SERVER_NAME=", "QUORATE_CERT_FILE=", "QUORATE_CERT_KEY_FILE=",
	}
}

// Run runs the command-line tool against the cluster, and returns its output. An example is Run("topic", "ls").
func (c *Cluster) Run(arguments ...string) (string, error) {
	var stderr bytes.Buffer
	command := exec.Command(c.program, arguments...)
	command.Env, command.Stderr = c.isolatedEnv(), &stderr
	output, err := command.Output()
	if err != nil {
		err = fmt.Errorf("quoratetest: quorate %s: %w: %s", strings.Join(arguments, " "), err, &stderr)
	}
	return string(output), err
}

// Stop stops the nodes and deletes their data.
func (c *Cluster) Stop() error { return c.stop() }
