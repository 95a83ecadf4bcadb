package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json/v2"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	quorate "example.com/quorate/sdks/go"
)

// The most data in a request that publishes a batch.
const httpBatchBytes = 1 << 20

type httpClient struct {
	client    *http.Client
	base, key string
}

func newHTTPClient(server string) httpClient {
	transport := &http.Transport{MaxIdleConnsPerHost: max(callers, lanes)}
	h := httpClient{client: &http.Client{Transport: transport}, base: "http://" + server + "/v1/"}
	if authority := os.Getenv("QUORATE_CA_FILE"); authority != "" {
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(must(os.ReadFile(authority)))
		h.base = "https://" + server + "/v1/"
		h.key = strings.TrimSpace(string(must(os.ReadFile(os.Getenv("QUORATE_KEY_FILE")))))
	}
	return h
}

// atLeader connects to the topic's leader, as the other clients do.
func atLeader(client *quorate.Client) httpClient {
	for partition(client, name).LeaderNodeId == 0 {
		time.Sleep(10 * time.Millisecond)
	}
	return newHTTPClient(servers[partition(client, name).LeaderNodeId-1])
}

// open posts a body, or gets the path if the body is nil.
func (h httpClient) open(path string, body []byte) io.ReadCloser {
	method := http.MethodPost
	if body == nil {
		method = http.MethodGet
	}
	request := must(http.NewRequest(method, h.base+path, bytes.NewReader(body)))
	if h.key != "" {
		request.Header.Set("Authorization", "Bearer "+h.key)
	}
	response := must(h.client.Do(request))
	if response.StatusCode != http.StatusOK {
		log.Fatalf("%s: %s", path, must(io.ReadAll(response.Body)))
	}
	return response.Body
}

func (h httpClient) call(path string, body []byte) []byte {
	response := h.open(path, body)
	defer response.Close()
	return must(io.ReadAll(response))
}

func object(field string, value any) []byte { return must(json.Marshal(map[string]any{field: value})) }

// An httpTopic uses the SDK for what isn't measured.
type httpTopic struct {
	*sdkTopic
	httpClient
}

func newHTTPTopic() httpTopic {
	t := newSDKTopic()
	return httpTopic{t, atLeader(t.Client)}
}

func (t httpTopic) publish(number int) { t.call("topics/"+name+":send", payload(number)) }

func (t httpTopic) send() {
	type message struct {
		Data string `json:"data"`
	}
	inBatches(1, min(fetchedMax, httpBatchBytes/size+1), func(number int) message {
		return message{string(payload(number))}
	}, func(messages []message) { t.call("topics/"+name+":publish", object("messages", messages)) })
}

func (t httpTopic) consume(all *tally) {
	type pulled struct {
		Deliveries []struct{ Data, AckID string }
	}
	inLanes(func(int) {
		for all.Err() == nil {
			pull := must(json.Marshal(map[string]any{"max_messages": fetchedMax, "wait": "0.01s"}))
			var ids []string
			for _, delivery := range decode[pulled](t.call("subscriptions/"+name+":pull", pull)).Deliveries {
				all.take([]byte(delivery.Data))
				ids = append(ids, delivery.AckID)
			}
			if ids != nil {
				t.call("subscriptions/"+name+":acknowledge", object("ack_ids", ids))
			}
		}
	})
}

func (t httpTopic) read(all *tally) {
	eachLine(t.open("topics/"+name+":read?start.earliest&stop_at_end=true", nil), func(line []byte) {
		// The last line has no message.
		if data := decode[struct{ Data string }](line).Data; data != "" {
			all.take([]byte(data))
		}
	})
}

// An httpStore fills and watches through the SDK.
type httpStore struct {
	sdkStore
	api  httpClient
	path string
}

type httpEntry struct{ Value string }

func newHTTPStore() store {
	s := newSDKStore()
	return httpStore{s, atLeader(s.client), "stores/" + name + "/values"}
}

func (s httpStore) put(number int) {
	s.api.call(s.path+"/"+key(number), object("value", string(payload(number))))
}

func (s httpStore) get(number int) []byte {
	return []byte(decode[struct{ Entry httpEntry }](s.api.call(s.path+"/"+key(number), nil)).Entry.Value)
}

func (s httpStore) list(prefix string, each func([]byte)) {
	for token := ""; ; {
		page := decode[struct {
			Entries       []httpEntry
			NextPageToken string
		}](s.api.call(s.path+"?prefix="+prefix+"&page_token="+url.QueryEscape(token), nil))
		for _, entry := range page.Entries {
			each([]byte(entry.Value))
		}
		if token = page.NextPageToken; token == "" {
			return
		}
	}
}

func httpRequest() {
	startReplier()
	api := newHTTPClient(servers[0])
	repeat(func(number int) {
		reply := api.call("requests/"+name, object("data", string(payload(number))))
		expect("a reply", numberOf([]byte(decode[struct{ Data string }](reply).Data)), number)
	})
}
