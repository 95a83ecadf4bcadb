// This program is the survey's driver for the Go SDK, HTTP, the command line, Kafka's protocol, NATS and etcd.
// benches/src/survey/drivers.rs describes its arguments and its output.
package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// The size of all payloads together, which then repeat. It is larger than a batch, so batches don't compress.
	payloadPoolBytes = 4 << 20
	// Every payload is a JSON object that begins with its number.
	headFormat = `{"n":"%08d",`
	headBytes  = len(`{"n":"00000000",`)
	// A load with a count stops early after so many times its seconds, if it still makes progress.
	overtime = 3
	// The calls that are in flight where the driver makes batches itself.
	lanes = 4
)

var (
	ctx      = context.Background()
	servers  = strings.Split(os.Getenv("QUORATE_SERVER"), ",")
	settings = map[string]string{}

	// The name of the topic, and of all other resources.
	name                 string
	size, count, callers int
	duration             time.Duration
	tails                [][]byte
)

func main() {
	log.SetFlags(0)
	for _, argument := range os.Args[3:] {
		key, value, _ := strings.Cut(argument, "=")
		settings[key] = value
	}
	name, size, count, callers = settings["name"], setting("size"), setting("count"), setting("callers")
	duration = must(time.ParseDuration(settings["seconds"] + "s"))
	for range payloadPoolBytes/size + 1 {
		tails = append(tails, newTail())
	}

	via, load := os.Args[1], os.Args[2]
	switch {
	case ownLoads[via+" "+load] != nil:
		ownLoads[via+" "+load]()
	case topicLoads[load] != nil && topics[via] != nil:
		topicLoads[load](topics[via]())
	case storeLoads[load] != nil && stores[via] != nil:
		storeLoads[load](stores[via]())
	default:
		log.Fatalf("the interface %s has no load %s", via, load)
	}
}

// setting returns a whole number, which is 0 if the row doesn't set it.
func setting(key string) int {
	if settings[key] == "" {
		return 0
	}
	return must(strconv.Atoi(settings[key]))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect[T comparable](what string, got, wanted T) {
	if got != wanted {
		log.Fatalf("%s: got %v, wanted %v", what, got, wanted)
	}
}

// eventually repeats a call that a new cluster refuses until it has a leader. The survey limits the time.
func eventually(call func() error) {
	for err := call(); err != nil; err = call() {
		log.Print(err)
		time.Sleep(100 * time.Millisecond)
	}
}

// newTail returns what follows a payload's number: random text, or with json=1 an order with many small fields.
func newTail() []byte {
	const letters, end = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789", `","total":7}`
	tail := []byte(`"items":[`)
	for separator := ""; setting("json") != 0 && headBytes+len(tail)+70 < size; separator = "," {
		tail = fmt.Appendf(tail, `%s{"sku":"%08x","cents":%d}`, separator, rand.Uint32(), rand.N(100_000))
	}
	tail = append(tail, `],"note":"`...)
	for headBytes+len(tail)+len(end) < size {
		tail = append(tail, letters[rand.N(len(letters))])
	}
	return append(tail, end...)
}

func payload(number int) []byte {
	return append(fmt.Appendf(make([]byte, 0, size), headFormat, number), tails[number%len(tails)]...)
}

// numberOf checks a payload, and returns its number.
func numberOf(data []byte) int {
	expect("a payload's size", len(data), headBytes+len(tails[0]))
	number := must(strconv.Atoi(string(data[len(`{"n":"`) : headBytes-len(`",`)])))
	expect("a payload is intact", bytes.Equal(data[headBytes:], tails[number%len(tails)]), true)
	return number
}

// cpuSeconds includes the children that have ended.
func cpuSeconds() (seconds float64) {
	for _, who := range []int{syscall.RUSAGE_SELF, syscall.RUSAGE_CHILDREN} {
		var usage syscall.Rusage
		check(syscall.Getrusage(who, &usage))
		seconds += time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
	}
	return seconds
}

// measure measures work, which returns its number of operations.
func measure(work func() int) int {
	tell := func(line ...any) {
		fmt.Println(line...)
		_, _ = os.Stdin.Read(make([]byte, 1)) // Without the survey, there may be no input.
	}
	tell("begin")
	began, before := time.Now(), cpuSeconds()
	operations := work()
	tell("end", operations, time.Since(began).Seconds(), cpuSeconds()-before)
	return operations
}

// repeat measures callers that each run one operation at a time. Operation 0 warms up. It returns the number of all.
func repeat(operation func(number int)) int {
	operation(0)
	return 1 + measure(func() int {
		var begun atomic.Int64
		var running sync.WaitGroup
		end := time.Now().Add(duration)
		for range callers {
			running.Go(func() {
				for time.Now().Before(end) {
					operation(int(begun.Add(1)))
				}
			})
		}
		running.Wait()
		return int(begun.Load())
	})
}

func inLanes(work func(lane int)) {
	var running sync.WaitGroup
	for lane := range lanes {
		running.Go(func() { work(lane) })
	}
	running.Wait()
}

// inBatches sends the items from first to count-1.
func inBatches[T any](first, batchSize int, item func(number int) T, send func([]T)) {
	inLanes(func(lane int) {
		for start := first + lane*batchSize; start < count; start += lanes * batchSize {
			var batch []T
			for number := start; number < min(start+batchSize, count); number++ {
				batch = append(batch, item(number))
			}
			send(batch)
		}
	})
}

// A tally checks that each of count payloads arrives once. Its context ends when all have, or the time is over.
type tally struct {
	context.Context
	stop   func()
	isLate atomic.Bool
	taken  atomic.Int64
	isSeen []atomic.Bool
}

func newTally() *tally {
	t := &tally{isSeen: make([]atomic.Bool, count)}
	t.Context, t.stop = context.WithCancel(ctx)
	return t
}

func (t *tally) take(data []byte) (number int) {
	number = numberOf(data)
	expect("a payload is repeated", t.isSeen[number].Swap(true), false)
	if t.taken.Add(1) == int64(count) || t.isLate.Load() {
		t.stop()
	}
	return number
}

// drain measures a receiver, which passes payloads to the tally until that ends.
func drain(receive func(*tally)) {
	t := newTally()
	measure(func() int {
		time.AfterFunc(overtime*duration, func() { t.isLate.Store(true) })
		receive(t)
		expect("the receiver has ended early", t.Err() == nil, false)
		return int(t.taken.Load())
	})
}
