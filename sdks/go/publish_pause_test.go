package quorate

import (
	"fmt"
	"testing"
)

func TestOneKeyBeyondTheLimitPausesAllKeys(t *testing.T) {
	var p Publisher
	for i := range pausedKeysMax {
		p.paused.add(fmt.Sprint(i))
	}
	if p.paused.has("other") {
		t.Error("all keys are paused at the limit")
	}
	if p.paused.add("one more"); !p.paused.has("other") || p.paused.has("") {
		t.Error("beyond the limit, exactly the messages with a key must be paused")
	}
	if p.ResumeKeys(); p.paused.has("0") {
		t.Error("a key is still paused")
	}
}
