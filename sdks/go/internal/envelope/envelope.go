// Package envelope encodes and decodes the envelopes of docs/reference/envelope.md. It knows no keyring and no policy.
package envelope

import (
	"bytes"
	"compress/flate"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
)

const (
	// Magic begins every envelope.
	Magic = "QSE"
	// KeyBytes is the size of a secret, of an Ed25519 key, of a salt and of a commitment.
	KeyBytes = 32

	version                                = 1
	flagSealed, flagCompressed, flagSigned = 1, 2, 4
	tagBytes                               = 16
	compressedBytesMax                     = 16 << 20
	privateKeysMax                         = 64
)

var (
	// Each message has a key of its own, so the nonce can be constant.
	nonce = make([]byte, 12)
	// A compressor takes about a megabyte.
	compressors = sync.Pool{New: func() any { return must(flate.NewWriter(nil, flate.DefaultCompression)) }}

	errTruncated = errors.New("it is truncated")
)

// privateKeys holds the keys of recent seeds, because deriving a key costs as much as signing with it. It is cleared
// when it is full.
var privateKeys = struct {
	sync.Mutex
	bySeed map[[KeyBytes]byte]ed25519.PrivateKey
}{bySeed: map[[KeyBytes]byte]ed25519.PrivateKey{}}

func privateKey(seed [KeyBytes]byte) ed25519.PrivateKey {
	privateKeys.Lock()
	defer privateKeys.Unlock()
	if privateKeys.bySeed[seed] == nil {
		if len(privateKeys.bySeed) == privateKeysMax {
			clear(privateKeys.bySeed)
		}
		privateKeys.bySeed[seed] = ed25519.NewKeyFromSeed(seed[:])
	}
	return privateKeys.bySeed[seed]
}

// IsID reports whether an envelope can hold a text as an id.
func IsID(text string) bool {
	return text != "" && len(text) <= 64 && !strings.ContainsFunc(text, func(c rune) bool {
		isAlphanumeric := 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9'
		return !isAlphanumeric && c != '.' && c != '_' && c != '-'
	})
}

// IsTopic reports whether an envelope can hold a text as its topic.
func IsTopic(text string) bool {
	isInvisible := func(c rune) bool { return c < '!' || c > '~' }
	return text != "" && len(text) <= 255 && !strings.ContainsFunc(text, isInvisible)
}

// must is for calls that fail only with invalid sizes.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Header is the text of an envelope. An empty id means that it isn't encrypted, or isn't signed.
type Header struct{ KeyID, SignerID, Topic string }

func (h Header) flags() (flags byte) {
	if h.KeyID != "" {
		flags |= flagSealed
	}
	if h.SignerID != "" {
		flags |= flagSigned
	}
	return flags
}

// Sealing has the valid inputs of an envelope.
type Sealing struct {
	Header
	Secret, Salt []byte // With KeyID.
	Seed         []byte // With SignerID.
	Compress     bool
}

// Seal returns the envelope of data.
func (s Sealing) Seal(data []byte) []byte {
	flags := s.flags()
	if s.Compress && len(data) <= compressedBytesMax {
		if compressed := deflate(data); len(compressed) < len(data) {
			data, flags = compressed, flags|flagCompressed
		}
	}
	out := append([]byte(Magic), version, flags)
	for _, text := range [...]string{s.KeyID, s.SignerID, s.Topic} {
		out = append(append(out, byte(len(text))), text...)
	}
	out = slices.Grow(out, 2*KeyBytes+len(data)+tagBytes+ed25519.SignatureSize)
	if s.KeyID == "" {
		out = append(out, data...)
	} else {
		aead, commitment := derive(s.Secret, s.Salt)
		out = append(append(out, s.Salt...), commitment...)
		out = aead.Seal(out, nonce, data, bytes.Clone(out))
	}
	if s.SignerID != "" {
		out = append(out, ed25519.Sign(privateKey([KeyBytes]byte(s.Seed)), out)...)
	}
	return out
}

func derive(secret, salt []byte) (aead cipher.AEAD, commitment []byte) {
	derived := must(hkdf.Key(sha256.New, secret, salt, "quorate envelope 1", 2*KeyBytes))
	return must(cipher.NewGCM(must(aes.NewCipher(derived[:KeyBytes])))), derived[KeyBytes:]
}

func deflate(data []byte) []byte {
	out := bytes.NewBuffer(binary.BigEndian.AppendUint32(nil, uint32(len(data))))
	compressor := compressors.Get().(*flate.Writer)
	defer compressors.Put(compressor)
	compressor.Reset(out)
	compressor.Write(data) // Writing to a buffer can't fail.
	compressor.Close()
	return out.Bytes()
}

// Parsed is a well-formed envelope that isn't verified yet.
type Parsed struct {
	Header
	all                []byte
	bodyStart, bodyEnd int
}

// Parse checks the form of data that begins with Magic.
func Parse(data []byte) (*Parsed, error) {
	p, at := &Parsed{all: data, bodyEnd: len(data)}, len(Magic)+2
	if len(data) > len(Magic) && data[3] != version {
		return nil, fmt.Errorf("its version is %d; this client knows %d", data[3], version)
	}
	for _, text := range [...]*string{&p.KeyID, &p.SignerID, &p.Topic} {
		if at >= len(data) || at+1+int(data[at]) > len(data) {
			return nil, errTruncated
		}
		*text = string(data[at+1:][:data[at]])
		at += 1 + len(*text)
	}
	if p.flags() == 0 || data[4]&^flagCompressed != p.flags() {
		return nil, fmt.Errorf("its flags are %d, which are unknown or don't match its ids", data[4])
	}
	if !IsTopic(p.Topic) || p.KeyID != "" && !IsID(p.KeyID) || p.SignerID != "" && !IsID(p.SignerID) {
		return nil, errors.New("an id or the topic has an invalid character or length")
	}
	p.bodyStart = at
	bodyBytesMin := 0
	if p.KeyID != "" {
		p.bodyStart, bodyBytesMin = at+2*KeyBytes, tagBytes
	}
	if p.SignerID != "" {
		p.bodyEnd -= ed25519.SignatureSize
	}
	if p.bodyEnd-p.bodyStart < bodyBytesMin {
		return nil, errTruncated
	}
	return p, nil
}

// IsSignedBy verifies the signature of an envelope that has a SignerID.
func (p *Parsed) IsSignedBy(publicKey []byte) bool {
	return ed25519.Verify(publicKey, p.all[:p.bodyEnd], p.all[p.bodyEnd:])
}

// Data decrypts and decompresses the body. It uses the secret only if the envelope has a KeyID.
func (p *Parsed) Data(secret []byte) ([]byte, error) {
	header, body := p.all[:p.bodyStart], p.all[p.bodyStart:p.bodyEnd]
	if p.KeyID != "" {
		salted := header[len(header)-2*KeyBytes:]
		aead, commitment := derive(secret, salted[:KeyBytes])
		var err error
		body, err = aead.Open(nil, nonce, body, header)
		if subtle.ConstantTimeCompare(commitment, salted[KeyBytes:]) != 1 || err != nil {
			return nil, fmt.Errorf("it was changed, or sealed with another key named %s", p.KeyID)
		}
	}
	if p.all[4]&flagCompressed == 0 {
		return body, nil
	}
	return inflate(body)
}

func inflate(body []byte) ([]byte, error) {
	if len(body) < 4 {
		return nil, errTruncated
	}
	size, rest := int64(binary.BigEndian.Uint32(body)), bytes.NewReader(body[4:])
	if size > compressedBytesMax {
		return nil, fmt.Errorf("it claims %d bytes after decompression; the limit is %d", size, compressedBytesMax)
	}
	data, err := io.ReadAll(io.LimitReader(flate.NewReader(rest), size+1))
	if err != nil || int64(len(data)) != size || rest.Len() > 0 {
		return nil, fmt.Errorf("its compressed data isn't one stream of %d bytes", size)
	}
	return data, nil
}
