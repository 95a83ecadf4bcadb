package main

import (
	"fmt"
	"sync"
)

// A topic is a new log with one partition and three replicas.
type topic interface {
	// publish publishes one message, and waits for its acknowledgement.
	publish(number int)
	// send publishes the messages 1 to count-1 as fast as it can, and waits for their acknowledgements.
	send()
	// fill stores all count messages.
	fill()
	stored() int
	// subscribe prepares consume, which acknowledges each message. read acknowledges none.
	subscribe()
	consume(*tally)
	read(*tally)
}

// A store is a new key-value store with three replicas. The value of key(n) is payload(n).
type store interface {
	put(number int)
	get(number int) []byte
	// fill stores count values, in batches.
	fill()
	list(prefix string, each func(value []byte))
	// watch passes on all stored values and then the new ones, until each returns false.
	watch(each func(value []byte) bool)
}

// The number of keys that the load "get" reads.
const keysRead = 100

var topics = map[string]func() topic{
	"go":    func() topic { return newSDKTopic() },
	"http":  func() topic { return newHTTPTopic() },
	"cli":   func() topic { return cliTopic{newSDKTopic()} },
	"kafka": func() topic { return newKafkaTopic() },
	"nats":  func() topic { return newNATSTopic() },
}

var stores = map[string]func() store{
	"go":   func() store { return newSDKStore() },
	"http": newHTTPStore,
	"cli":  func() store { return cliStore{newSDKStore()} },
	"nats": newNATSStore,
	"etcd": newEtcdStore,
}

var topicLoads = map[string]func(topic){
	"publish": func(t topic) {
		published := repeat(t.publish)
		expect("stored messages", t.stored(), published)
	},
	"send": func(t topic) {
		t.publish(0)
		measure(func() int { t.send(); return count - 1 })
		expect("stored messages", t.stored(), count)
	},
	"consume": func(t topic) { t.subscribe(); t.fill(); drain(t.consume) },
	"read":    func(t topic) { t.fill(); drain(t.read) },
}

var storeLoads = map[string]func(store){
	"put": func(s store) {
		last := repeat(s.put) - 1
		expect("the last value", numberOf(s.get(last)), last)
	},
	"get": func(s store) {
		count = keysRead
		s.fill()
		repeat(func(number int) { expect("a value", numberOf(s.get(number%count)), number%count) })
	},
	"list": func(s store) {
		s.fill()
		drain(func(t *tally) { s.list("", func(value []byte) { t.take(value) }) })
	},
	"list-ten": listTen,
	"watch": func(s store) {
		s.fill()
		drain(func(t *tally) { s.watch(func(value []byte) bool { t.take(value); return t.Err() == nil }) })
	},
	"notify": notify,
}

// ownLoads has the loads that are particular to one interface.
var ownLoads = map[string]func(){
	"go fetch":          fetch,
	"go retry":          retry,
	"go push":           push,
	"go route":          route,
	"go forward":        forward,
	"go dead-letter":    deadLetter,
	"go redrive":        redrive,
	"go transaction":    transaction,
	"go append":         appendEvents,
	"go blob":           blob,
	"go schedule":       schedule,
	"go occurrence":     occurrence,
	"go submit":         submit,
	"go result":         result,
	"go saga":           saga,
	"go bare-signature": bareSignature,
	"go create":         createResources,
	"cli apply":         applyResources,
	"go request":        sdkRequest,
	"http request":      httpRequest,
	"nats request":      natsRequest,
	"kafka share":       shareGroup,
	"kafka delete":      deleteTopics,
}

func key(number int) string { return fmt.Sprintf("k%07d", number) }

// listTen lists ten keys by their prefix, each time at another place of the store.
func listTen(s store) {
	s.fill()
	repeat(func(number int) {
		first, found := number*7919%(count/10)*10, 0
		prefix := key(first)
		s.list(prefix[:len(prefix)-1], func(value []byte) {
			expect("a listed key's tens", numberOf(value)/10, first/10)
			found++
		})
		expect("listed keys", found, 10)
	})
}

// notify puts a value, and waits until so many watchers have it.
func notify(s store) {
	var unseen sync.WaitGroup
	for range setting("watchers") {
		next := 0
		go s.watch(func(value []byte) bool {
			expect("a watched value", numberOf(value), next)
			next++
			unseen.Done()
			return true
		})
	}
	repeat(func(number int) {
		unseen.Add(setting("watchers"))
		s.put(number)
		unseen.Wait()
	})
}
