package quorate_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/internal/envelope"
)

type vector struct {
	Name, Topic, Salt, Data, Envelope, Error string

	KeyID    string `json:"key_id"`
	SignerID string `json:"signer_id"`
	Policy   struct {
		Signed        bool
		SignedBy      []string `json:"signed_by"`
		AllowUnsealed bool     `json:"allow_unsealed"`
		AllowPlain    bool     `json:"allow_plain"`
		FromTopics    []string `json:"from_topics"`
		AnyTopic      bool     `json:"any_topic"`
	}
}

func vectors() (all struct {
	Keyring    json.RawMessage
	Seal, Open []vector
}) {
	if err := json.Unmarshal(must(os.ReadFile("../envelope-vectors.json")), &all); err != nil {
		panic(err)
	}
	return all
}

func unhex(text string) []byte { return must(hex.DecodeString(text)) }

// writeKeyring writes the vectors' keyring, with pairs of texts replaced.
func (f *fixture) writeKeyring(path string, replaced ...string) string {
	var compact bytes.Buffer
	f.ok(json.Compact(&compact, vectors().Keyring))
	f.ok(os.WriteFile(path+".new", []byte(strings.NewReplacer(replaced...).Replace(compact.String())), 0o600))
	f.ok(os.Rename(path+".new", path))
	return path
}

func (f *fixture) keyring() *quorate.Keyring {
	return must(quorate.OpenKeyring(f.writeKeyring(filepath.Join(f.TempDir(), "keyring.json"))))
}

func TestTheSharedEnvelopeVectors(t *testing.T) {
	keys, ctx := (&fixture{T: t}).keyring(), t.Context()
	for _, v := range vectors().Seal {
		sealing := envelope.Sealing{Header: envelope.Header{KeyID: v.KeyID, SignerID: v.SignerID, Topic: v.Topic}}
		if key := must(keys.Key(ctx, v.KeyID)); key != nil {
			sealing.Secret, sealing.Salt = key.Secret, unhex(v.Salt)
		}
		if signer := must(keys.Signer(ctx, v.SignerID)); signer != nil {
			sealing.Seed = signer.PrivateKey
		}
		if got := hex.EncodeToString(sealing.Seal(unhex(v.Data))); got != v.Envelope {
			t.Errorf("sealing %q gives %s", v.Name, got)
		}
	}
	for _, v := range vectors().Open {
		p := v.Policy
		data, err := quorate.Opener{
			Keys: keys, Signed: p.Signed, SignedBy: p.SignedBy, AllowUnsealed: p.AllowUnsealed,
			AllowPlain: p.AllowPlain, FromTopics: p.FromTopics, AnyTopic: p.AnyTopic,
		}.Open(ctx, v.Topic, unhex(v.Envelope))
		isExpected := err == nil && v.Error == "" || errors.Is(err, quorate.Reason(v.Error))
		if hex.EncodeToString(data) != v.Data || !isExpected {
			t.Errorf("opening %q gives %x and the error %v", v.Name, data, err)
		}
	}
}

func TestNoPrefixAndNoChangedByteOfAnEnvelopeOpens(t *testing.T) {
	keys, data := (&fixture{T: t}).keyring(), bytes.Repeat([]byte("tea "), 50)
	opener := quorate.Opener{Keys: keys, AllowUnsealed: true}
	for _, signOnly := range []bool{false, true} {
		sealed := must(quorate.Sealer{Keys: keys, SignOnly: signOnly, Compress: true}.Seal(t.Context(), "orders", data))
		(&fixture{T: t}).equal(must(opener.Open(t.Context(), "orders", sealed)), data)
		for at := range sealed {
			changed := slices.Clone(sealed)
			changed[at] ^= 0x84
			for _, damaged := range [][]byte{sealed[:at], changed} {
				_, err := opener.Open(t.Context(), "orders", damaged)
				if !strings.HasPrefix(fmt.Sprint(err), "ENVELOPE_") {
					t.Fatalf("%x gives the error %v", damaged, err)
				}
			}
		}
	}
}

func TestAnInvalidKeyringNamesItsFault(t *testing.T) {
	f, path := &fixture{T: t}, filepath.Join(t.TempDir(), "keyring.json")
	for fault, replaced := range map[string][]string{
		"version must be 1":                {`"version":1`, `"version":2`},
		`unknown field "curent_signer"`:    {"current_signer", "curent_signer"},
		"current_key isn't the id":         {`"current_key":"key-2"`, `"current_key":"key-9"`},
		"of an entry with a private_key":   {`"current_signer":"billing-1"`, `"current_signer":"shipping-1"`},
		"the id key-2 twice":               {"key-1", "key-2"},
		"illegal base64":                   {"AAEC", "!AEC"},
		"keys[0].secret has 29 bytes":      {"AAEC", ""},
		"private_key doesn't belong to":    {"QEFC", "AEFC"},
		"the file has text after its JSON": {"]}", "]}}"},
	} {
		err := f.fails(errorOf(quorate.OpenKeyring(f.writeKeyring(path, replaced...))), quorate.ErrKeyringUnavailable)
		if !strings.Contains(err.Message, fault) || strings.Contains(err.Message, "AwQFBgcI") {
			t.Errorf("got %q, want %q and no secret", err.Message, fault)
		}
	}
}

func TestAKeyringFollowsItsFileAndKeepsItsKeysWhileThatIsBroken(t *testing.T) {
	f, path := setUp(t), filepath.Join(t.TempDir(), "keyring.json")
	f.ok(os.WriteFile(path, []byte("\ufeff{\r\n\"version\": 1\r\n}\r\n"), 0o600))
	keys := must(quorate.OpenKeyring(path))
	f.fails(errorOf(quorate.Sealer{Keys: keys}.Seal(f.ctx, "orders", nil)), quorate.ErrKeyringUnavailable)
	has := func(id string) bool { return must(keys.Key(f.ctx, id)) != nil }
	f.writeKeyring(path)
	f.equal(has("key-1"), true)
	f.writeKeyring(path, `"current_key":"key-2"`, `"current_key":"key-1"`)
	f.eventually("the current key has changed", func() bool { return must(keys.CurrentKey(f.ctx)).ID == "key-1" })
	f.ok(os.WriteFile(path, []byte("{"), 0o600))
	f.equal([]bool{has("key-9"), has("key-2")}, []bool{false, true})
	f.ok(os.Remove(path))
	f.equal([]bool{has("key-9"), has("key-2")}, []bool{false, true})
}

func TestUnverifiedDataReachesNoReaderAndNoHandler(t *testing.T) {
	f := setUp(t)
	keys, failed := f.keyring(), f.name+"failed"
	opener := quorate.Opener{Keys: keys, SignedBy: []string{"billing"}}
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, failed, quorate.WithReplicas(1)))
	f.subscribe(quorate.WithDeadLetters(failed, 1))
	f.publish(text("forged"))
	must(f.publisher(quorate.WithSealer(quorate.Sealer{Keys: keys})).Publish(f.ctx, text("genuine")))
	f.equal(strings.Contains(dataOf(f.read(f.name)), "genuine"), false)

	var read []quorate.ReceivedMessage
	reader := must(f.client.NewReader(f.ctx, f.name, quorate.OpenedBy(opener), quorate.StopAtEnd()))
	for m, err := range reader.Messages(f.ctx) {
		if read = append(read, m); m.Offset == 0 {
			f.equal(f.fails(err, quorate.ErrEnvelopeRequired).Metadata["message_id"], m.ID)
		}
	}
	f.equal(dataOf(read), " genuine")
	f.equal(*read[1].Envelope, quorate.Envelope{KeyID: "key-2", Signer: "billing", Topic: f.name})

	handled := make(chan string, 2)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		handled <- string(d.Data)
		return nil
	}, quorate.WithOpener(opener))
	f.eventually("there is a dead letter", func() bool { return len(f.read(failed)) == 1 })
	f.equal(strings.HasPrefix(f.read(failed)[0].Attributes["quorate.last_error"], "ENVELOPE_REQUIRED"), true)
	f.equal(next(f, handled), "genuine")
	f.fails(f.client.Serve(f.ctx, f.name, nil, quorate.WithOpener(opener)), quorate.ErrInvalidSetting)
}

func TestTheEventsAndSnapshotsOfAStreamAreSealed(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.Keyed())
	keys, plain := f.keyring(), f.client.Stream(f.name, "a")
	sealed := plain.Sealed(quorate.Sealer{Keys: keys}, quorate.Opener{Keys: keys})
	f.ok(sealed.Snapshot(f.ctx, must(sealed.Append(f.ctx, quorate.NoVersion, text("1000001"))), &account{1000002}))
	state, _, err := quorate.Load[account](f.ctx, sealed)
	f.ok(err)
	f.equal(state.Cents, 1000002)
	f.equal(strings.Contains(dataOf(f.read(f.name))+dataOf(f.read(f.name+".snapshots")), "100000"), false)
	must(plain.Append(f.ctx, quorate.AnyVersion, text("1")))
	_, _, err = quorate.Load[account](f.ctx, sealed)
	f.fails(err, quorate.ErrEnvelopeRequired)
}
