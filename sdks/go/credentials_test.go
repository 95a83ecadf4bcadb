package quorate

import (
	"context"
	"testing"
	"time"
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
