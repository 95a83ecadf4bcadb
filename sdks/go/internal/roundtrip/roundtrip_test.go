package roundtrip

import (
	"encoding/json"
	"math/big"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
)

type line struct{ cents int }

type state struct {
	mu      sync.Mutex
	cache   int      `quorate:"transient"`
	Secret  string   `json:"-"`
	Tags    []string `json:",omitempty"`
	Lines   map[string][]line
	Any     any
	At      time.Time
	Big     *big.Rat
	Raw     json.RawMessage
	Proto   *durationpb.Duration
	Private private
}

// private encodes its unexported fields itself, and restores a cycle.
type private struct {
	at   time.Time
	self *private
}

func (p *private) MarshalJSON() ([]byte, error) { return json.Marshal(p.at) }

func (p *private) UnmarshalJSON(data []byte) error {
	p.self = p
	return json.Unmarshal(data, &p.at)
}

func TestOnlyALossOfStateIsRefused(t *testing.T) {
	used := durationpb.New(time.Second)
	proto.Size(used) // Fills the message's internal fields.
	for field, s := range map[string]*state{
		"": {
			cache: 1, Tags: []string{}, Any: 1.5, At: time.Now(), Big: big.NewRat(4, 2), Raw: []byte("[1, 2]"),
			Proto: used, Private: private{at: time.Now()},
		},
		"state.Secret":              {Secret: "a"},
		"state.Lines[tea][1].cents": {Lines: map[string][]line{"tea": {{}, {120}}}},
		"state.Any":                 {Any: 1},
		"state.Tags[0]":             {Tags: []string{"\xff"}},
	} {
		s.mu.Lock()
		s.Private.self = &s.Private
		encoded, err := json.Marshal(s)
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		if err := Check(s, encoded); err != nil {
			got, _, _ = strings.Cut(err.Error(), " ")
		}
		if got != field {
			t.Errorf("the field that differs is %q, want %q", got, field)
		}
	}
}
