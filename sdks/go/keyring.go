package quorate

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"example.com/quorate/sdks/go/internal/envelope"
)

const (
	keyringBytesMax = 1 << 20
	keyringReload   = time.Second
)

// KeyService is a source of keys: a [Keyring], or your own, such as a vault. A nil result means that there is no such
// key. An error becomes [ErrKeyringUnavailable]; its text may be stored with a dead letter.
//
// The methods are called concurrently, for every message, so cache their answers. The ids come from messages that
// aren't verified yet, so limit the lookups of unknown ones. The context ends after 30 s at the latest.
type KeyService interface {
	// CurrentKey returns the key that writers encrypt with.
	CurrentKey(ctx context.Context) (*SealingKey, error)
	// Key returns the encryption key with this id.
	Key(ctx context.Context, id string) (*SealingKey, error)
	// CurrentSigner returns the signer that writers sign with. It must have a PrivateKey.
	CurrentSigner(ctx context.Context) (*Signer, error)
	// Signer returns the trusted signer with this id.
	Signer(ctx context.Context, id string) (*Signer, error)
}

// SealingKey is an encryption key.
type SealingKey struct {
	ID     string `json:"id"`     // 1 to 64 characters of A-Z a-z 0-9 . _ -
	Secret []byte `json:"secret"` // 32 random bytes.
}

// Signer is an Ed25519 key.
type Signer struct {
	ID         string `json:"id"`          // Written like the id of a SealingKey.
	Name       string `json:"name"`        // What Opener.SignedBy matches. Written like an id.
	PublicKey  []byte `json:"public_key"`  // 32 bytes.
	PrivateKey []byte `json:"private_key"` // The 32-byte seed. Only a writer needs it.
}

// String returns the id, so that logging a key doesn't reveal it.
func (k SealingKey) String() string { return k.ID }

// String returns the id, so that logging a signer doesn't reveal its key.
func (s Signer) String() string { return s.ID }

func (k *SealingKey) check() error {
	return errors.Join(checkID("id", k.ID), checkKey("secret", k.Secret))
}

func (s *Signer) check() error {
	err := errors.Join(checkID("id", s.ID), checkID("name", s.Name), checkKey("public_key", s.PublicKey))
	if s.PrivateKey != nil {
		return errors.Join(err, checkKey("private_key", s.PrivateKey))
	}
	return err
}

func checkID(field, id string) error {
	if !envelope.IsID(id) {
		return fmt.Errorf("%s must be 1 to 64 characters of A-Z a-z 0-9 . _ -", field)
	}
	return nil
}

func checkKey(field string, key []byte) error {
	if len(key) != envelope.KeyBytes {
		return fmt.Errorf("%s has %d bytes; it must have %d", field, len(key), envelope.KeyBytes)
	}
	return nil
}

// Keyring is the [KeyService] of a file that "quorate keyring" maintains. Changes to the file take effect within a
// second, and new keys at once. If the file becomes unreadable or invalid, the keyring warns with [slog.Default], and
// keeps its keys.
type Keyring struct {
	path string

	mu        sync.Mutex
	checkedAt time.Time
	file      os.FileInfo // Nil while the file is missing.
	contents  *keyringContents
}

type keyringContents struct {
	keys          map[string]*SealingKey
	signers       map[string]*Signer
	currentKey    *SealingKey
	currentSigner *Signer
}

// OpenKeyring reads a keyring file. It fails with [ErrKeyringUnavailable].
func OpenKeyring(path string) (*Keyring, error) {
	k := &Keyring{checkedAt: time.Now()}
	var err error
	if k.path, err = filepath.Abs(path); err == nil {
		k.file, _ = os.Stat(k.path) // Reading reports the error.
		k.contents, err = readKeyring(k.path)
	}
	if err != nil {
		return nil, newError(ErrKeyringUnavailable, "keyring %s: %w", path, err)
	}
	return k, nil
}

// CurrentKey implements [KeyService].
func (k *Keyring) CurrentKey(context.Context) (*SealingKey, error) {
	return k.latest(keyringReload).currentKey, nil
}

// Key implements [KeyService].
func (k *Keyring) Key(_ context.Context, id string) (*SealingKey, error) {
	if key := k.latest(keyringReload).keys[id]; key != nil {
		return key, nil
	}
	return k.latest(0).keys[id], nil
}

// CurrentSigner implements [KeyService].
func (k *Keyring) CurrentSigner(context.Context) (*Signer, error) {
	return k.latest(keyringReload).currentSigner, nil
}

// Signer implements [KeyService].
func (k *Keyring) Signer(_ context.Context, id string) (*Signer, error) {
	if signer := k.latest(keyringReload).signers[id]; signer != nil {
		return signer, nil
	}
	return k.latest(0).signers[id], nil
}

// latest looks for a changed file, unless the last check is younger than maxAge.
func (k *Keyring) latest(maxAge time.Duration) *keyringContents {
	k.mu.Lock()
	defer k.mu.Unlock()
	if time.Since(k.checkedAt) < maxAge {
		return k.contents
	}
	before := k.file
	k.checkedAt = time.Now()
	if k.file, _ = os.Stat(k.path); isUnchanged(before, k.file) {
		return k.contents
	}
	if contents, err := readKeyring(k.path); err != nil {
		slog.Warn("quorate: keeping the previous keys", "keyring", k.path, "error", err)
	} else {
		k.contents = contents
	}
	return k.contents
}

func isUnchanged(a, b os.FileInfo) bool {
	if a == nil || b == nil {
		return a == b
	}
	return os.SameFile(a, b) && a.Size() == b.Size() && a.Mode() == b.Mode() && a.ModTime().Equal(b.ModTime())
}

func readKeyring(path string) (*keyringContents, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	data, err := io.ReadAll(io.LimitReader(file, keyringBytesMax+1))
	if err != nil {
		return nil, err
	}
	if len(data) > keyringBytesMax {
		return nil, fmt.Errorf("the file has more than %d bytes", keyringBytesMax)
	}
	var parsed keyringFile
	decoder := json.NewDecoder(bytes.NewReader(bytes.TrimPrefix(data, []byte("\ufeff"))))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&parsed); err != nil {
		return nil, fmt.Errorf("the file isn't the JSON of a keyring in UTF-8: %w", err)
	}
	if _, err := decoder.Token(); err != io.EOF {
		return nil, errors.New("the file has text after its JSON")
	}
	return parsed.contents()
}

// keyringFile is defined in docs/reference/envelope.md.
type keyringFile struct {
	Version       int     `json:"version"`
	CurrentKey    *string `json:"current_key"`
	CurrentSigner *string `json:"current_signer"`
	Keys          []struct {
		SealingKey
		Created string `json:"created"`
	} `json:"keys"`
	Signers []struct {
		Signer
		Created string `json:"created"`
	} `json:"signers"`
}

func (f *keyringFile) contents() (*keyringContents, error) {
	if f.Version != 1 {
		return nil, errors.New("version must be 1")
	}
	c := &keyringContents{keys: map[string]*SealingKey{}, signers: map[string]*Signer{}}
	for i, key := range f.Keys {
		if err := key.check(); err != nil {
			return nil, fmt.Errorf("keys[%d].%w", i, err)
		}
		if c.keys[key.ID] != nil {
			return nil, fmt.Errorf("keys has the id %s twice", key.ID)
		}
		c.keys[key.ID] = &key.SealingKey
	}
	for i, signer := range f.Signers {
		if err := signer.check(); err != nil {
			return nil, fmt.Errorf("signers[%d].%w", i, err)
		}
		seed := signer.PrivateKey
		if seed != nil && !ed25519.PublicKey(signer.PublicKey).Equal(ed25519.NewKeyFromSeed(seed).Public()) {
			return nil, fmt.Errorf("signers[%d].private_key doesn't belong to public_key", i)
		}
		if c.signers[signer.ID] != nil {
			return nil, fmt.Errorf("signers has the id %s twice", signer.ID)
		}
		c.signers[signer.ID] = &signer.Signer
	}
	if f.CurrentKey != nil {
		if c.currentKey = c.keys[*f.CurrentKey]; c.currentKey == nil {
			return nil, errors.New("current_key isn't the id of an entry")
		}
	}
	if f.CurrentSigner != nil {
		if c.currentSigner = c.signers[*f.CurrentSigner]; c.currentSigner == nil || c.currentSigner.PrivateKey == nil {
			return nil, errors.New("current_signer isn't the id of an entry with a private_key")
		}
	}
	return c, nil
}
