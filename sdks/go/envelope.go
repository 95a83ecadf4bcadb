package quorate

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"time"

	"example.com/quorate/sdks/go/internal/envelope"
)

const keyServiceTimeout = 30 * time.Second

// The reasons why a message can't be sealed or opened. Only the client reports them.
const (
	ErrEnvelopeRequired        Reason = "ENVELOPE_REQUIRED"         // It isn't encrypted or signed as required.
	ErrEnvelopeInvalid         Reason = "ENVELOPE_INVALID"          // It is malformed, or was changed.
	ErrEnvelopeWrongTopic      Reason = "ENVELOPE_WRONG_TOPIC"      // It was sealed for another topic.
	ErrEnvelopeUntrustedSigner Reason = "ENVELOPE_UNTRUSTED_SIGNER" // Its signer is unknown, or isn't accepted.
	ErrEnvelopeKeyMissing      Reason = "ENVELOPE_KEY_MISSING"      // The keyring lacks its key.
	ErrKeyringUnavailable      Reason = "KEYRING_UNAVAILABLE"       // The keyring failed, or has no current key.
)

// Envelope describes what an opened message was sealed with.
type Envelope struct {
	KeyID  string // Empty if it was only signed.
	Signer string // The signer's name. Empty if it wasn't signed.
	Topic  string // The topic that it was sealed for.
}

// Sealer encrypts data with the current key, and signs it if there is a current signer. See [WithSealer].
type Sealer struct {
	Keys KeyService
	// SignOnly turns encryption off. Readers then need [Opener.AllowUnsealed].
	SignOnly bool
	// Compress compresses before encrypting. The length then depends on the content: don't set this if untrusted text
	// and a secret share a message.
	Compress bool
}

// Seal returns an envelope for readers of the topic, such as for a transaction. For a request, the topic can be any
// name that both sides agree on.
func (s Sealer) Seal(ctx context.Context, topic string, data []byte) ([]byte, error) {
	if s.Keys == nil || !envelope.IsTopic(topic) {
		return nil, newError(ErrInvalidSetting, "sealing needs Keys, and a topic of 1 to 255 visible ASCII characters")
	}
	sealing := envelope.Sealing{Header: envelope.Header{Topic: topic}, Compress: s.Compress}
	if !s.SignOnly {
		key, err := ask(ctx, s.Keys.CurrentKey)
		if err != nil {
			return nil, err
		} else if key == nil {
			return nil, noCurrentKey("encryption")
		}
		sealing.KeyID, sealing.Secret, sealing.Salt = key.ID, key.Secret, make([]byte, envelope.KeyBytes)
		rand.Read(sealing.Salt)
	}
	switch signer, err := ask(ctx, s.Keys.CurrentSigner); {
	case err != nil:
		return nil, err
	case signer != nil && signer.PrivateKey != nil:
		sealing.SignerID, sealing.Seed = signer.ID, signer.PrivateKey
	case signer != nil || s.SignOnly:
		return nil, noCurrentKey("signing")
	}
	return sealing.Seal(data), nil
}

func noCurrentKey(kind string) *Error {
	return newError(ErrKeyringUnavailable, `the keyring has no current %s key; see "quorate keyring activate"`, kind)
}

// sealMessage does nothing if s is nil.
func (s *Sealer) sealMessage(ctx context.Context, topic string, m *Message) (err error) {
	if s != nil {
		m.Data, err = s.Seal(ctx, topic, m.Data)
	}
	return err
}

// ask calls a key service, and checks its answer.
func ask[K any, P interface {
	*K
	check() error
}](ctx context.Context, call func(context.Context) (P, error)) (P, *Error) {
	ctx, cancel := context.WithTimeout(ctx, keyServiceTimeout)
	defer cancel()
	key, err := call(ctx)
	if err == nil && key != nil {
		err = key.check()
	}
	if err != nil {
		return nil, newError(ErrKeyringUnavailable, "the key service failed: %w", err)
	}
	return key, nil
}

// Opener verifies and decrypts envelopes. By default a message must be encrypted for the topic that it is read from. A
// signature is optional, and is verified if there is one. See [WithOpener] and [OpenedBy].
type Opener struct {
	Keys KeyService
	// Signed requires a signature by any signer of Keys.
	Signed bool
	// SignedBy, unless it is nil, requires a signature by a signer with one of these names.
	SignedBy []string
	// AllowUnsealed accepts messages that are signed but not encrypted.
	AllowUnsealed bool
	// AllowPlain passes on messages without an envelope. Every caller that may publish can then avoid all checks.
	AllowPlain bool
	// FromTopics, unless it is nil, lists the accepted topics of origin. Dead letters and routed messages need this.
	FromTopics []string
	// AnyTopic accepts every topic of origin.
	AnyTopic bool
}

// Open returns the original data of an envelope that was read from the topic.
func (o Opener) Open(ctx context.Context, topic string, data []byte) ([]byte, error) {
	data, _, err := o.open(ctx, topic, data)
	if err != nil {
		return nil, err
	}
	return data, nil
}

// openMessage replaces the message's data, by nil after an error. It does nothing if o is nil.
func (o *Opener) openMessage(ctx context.Context, m *ReceivedMessage) error {
	if o == nil {
		return nil
	}
	var err *Error
	if m.Data, m.Envelope, err = o.open(ctx, m.Topic, m.Data); err == nil {
		return nil
	}
	err.Message += "; the message is " + m.ID
	return err.with("message_id", m.ID).with("partition", fmt.Sprint(m.Partition)).with("offset", fmt.Sprint(m.Offset))
}

// open makes the checks in the order of docs/reference/envelope.md.
func (o *Opener) open(ctx context.Context, topic string, data []byte) ([]byte, *Envelope, *Error) {
	switch isEnvelope := bytes.HasPrefix(data, []byte(envelope.Magic)); {
	case o.Keys == nil:
		return nil, nil, newError(ErrInvalidSetting, "the Opener has no Keys")
	case !isEnvelope && o.AllowPlain:
		return data, nil, nil
	case !isEnvelope:
		return nil, nil, newError(ErrEnvelopeRequired, "the message is neither encrypted nor signed")
	}
	parsed, invalid := envelope.Parse(data)
	if invalid != nil {
		return nil, nil, invalidEnvelope(invalid)
	}
	if err := o.checkPolicy(topic, parsed.Header); err != nil {
		return nil, nil, err
	}
	signer, err := o.verify(ctx, parsed)
	if err != nil {
		return nil, nil, err
	}
	key := &SealingKey{}
	if id := parsed.KeyID; id != "" {
		key, err = ask(ctx, func(ctx context.Context) (*SealingKey, error) { return o.Keys.Key(ctx, id) })
		if err != nil {
			return nil, nil, err
		} else if key == nil {
			return nil, nil, newError(ErrEnvelopeKeyMissing, "the keyring has no key %s", id).with("key_id", id)
		}
	}
	if data, invalid = parsed.Data(key.Secret); invalid != nil {
		return nil, nil, invalidEnvelope(invalid)
	}
	return data, &Envelope{parsed.KeyID, signer, parsed.Topic}, nil
}

func (o *Opener) checkPolicy(topic string, header envelope.Header) *Error {
	accepted := o.FromTopics
	if accepted == nil {
		accepted = []string{topic}
	}
	switch {
	case header.KeyID == "" && !o.AllowUnsealed:
		return newError(ErrEnvelopeRequired, "the message isn't encrypted")
	case header.SignerID == "" && (o.Signed || o.SignedBy != nil):
		return newError(ErrEnvelopeRequired, "the message isn't signed")
	case !o.AnyTopic && !slices.Contains(accepted, header.Topic):
		return newError(ErrEnvelopeWrongTopic, "the message was sealed for topic %s, not %s", header.Topic,
			strings.Join(accepted, " or ")).with("topic", header.Topic)
	}
	return nil
}

// verify returns the signer's name, or "" if the envelope isn't signed.
func (o *Opener) verify(ctx context.Context, parsed *envelope.Parsed) (string, *Error) {
	id := parsed.SignerID
	if id == "" {
		return "", nil
	}
	switch signer, err := ask(ctx, func(ctx context.Context) (*Signer, error) { return o.Keys.Signer(ctx, id) }); {
	case err != nil:
		return "", err
	case signer == nil:
		return "", newError(ErrEnvelopeUntrustedSigner, "the keyring has no signer %s", id).with("signer_id", id)
	case o.SignedBy != nil && !slices.Contains(o.SignedBy, signer.Name):
		return "", newError(ErrEnvelopeUntrustedSigner, "signer %s isn't accepted", signer.Name).with("signer_id", id)
	case !parsed.IsSignedBy(signer.PublicKey):
		return "", invalidEnvelope(fmt.Errorf("the signature isn't that of %s", id))
	default:
		return signer.Name, nil
	}
}

func invalidEnvelope(why error) *Error {
	return newError(ErrEnvelopeInvalid, "the envelope is invalid: %w", why)
}
