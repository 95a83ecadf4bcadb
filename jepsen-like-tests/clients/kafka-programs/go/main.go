// The program of test_kafka_smoke.py with franz-go, Sarama or kafka-go.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"log"
	"os"
	"strconv"

	"github.com/IBM/sarama"
)

const records = 100

// target is a topic, and how to reach it. An open cluster has no TLS and no password.
type target struct {
	server, topic, password string
	tls                     *tls.Config
}

func main() {
	to := target{server: os.Args[2], topic: os.Args[3], password: os.Getenv("KAFKA_PASSWORD")}
	if to.password != "" {
		to.tls = &tls.Config{RootCAs: x509.NewCertPool()}
		to.tls.RootCAs.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("KAFKA_CA_FILE"))))
	}
	clients := map[string]func(target){
		"franz-go":      withFranz,
		"kafka-go":      withKafkaGo,
		"sarama":        func(to target) { withSarama(to, sarama.DefaultVersion) },
		"sarama-newest": func(to target) { withSarama(to, sarama.MaxVersion) },
	}
	clients[os.Args[1]](to)
}

func value(number int) []byte {
	return []byte(strconv.Itoa(number))
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}
