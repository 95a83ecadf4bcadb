package quorate

import (
	"maps"
	"slices"
	"testing"
)

func TestMalformedPositionsFailTheWholeBatch(t *testing.T) {
	if got := slices.Sorted(maps.Keys(parsePositions("0-2,7", 8))); !slices.Equal(got, []int{0, 1, 2, 7}) {
		t.Errorf("got %v", got)
	}
	for _, text := range []string{
		"", "1,", "-1", "1-", "0,2-1", "1-2-3", "0,8", "0-18446744073709551615", "18446744073709551616", "+1", "1,x",
	} {
		if got := parsePositions(text, 8); got != nil {
			t.Errorf("%q: got %v", text, got)
		}
	}
}
