// Enqueues one job for itself, and verifies its callback. docs/guides/other-languages.md explains how to run it.
package main

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"
)

func isSigned(key []byte, header http.Header, body []byte) bool {
	sentAt, err := strconv.ParseInt(header.Get("webhook-timestamp"), 10, 64)
	if err != nil || time.Since(time.Unix(sentAt, 0)).Abs() > 5*time.Minute {
		return false
	}
	mac := hmac.New(sha256.New, key)
	fmt.Fprintf(mac, "%s.%d.%s", header.Get("webhook-id"), sentAt, body)
	expected := []byte("v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	for _, signature := range strings.Fields(header.Get("webhook-signature")) { // two during a rotation
		if hmac.Equal([]byte(signature), expected) {
			return true
		}
	}
	return false
}

func enqueue(idempotencyKey, job string) error {
	request, err := http.NewRequest("POST", os.Getenv("WHEELSCHED_URL")+"/v1/jobs", strings.NewReader(job))
	if err != nil {
		return err
	}
	request.Header.Set("Authorization", "Bearer "+os.Getenv("WHEELSCHED_TOKEN"))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Idempotency-Key", idempotencyKey)
	response, err := (&http.Client{Timeout: 30 * time.Second}).Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if body, _ := io.ReadAll(response.Body); response.StatusCode >= 300 {
		return fmt.Errorf("%s: %s", response.Status, body)
	}
	return nil
}

func main() {
	secret := os.Getenv("SIGNING_SECRET")
	key, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(secret, "whsec_"))
	hasKey := strings.HasPrefix(secret, "whsec_") && err == nil && len(key) > 0
	http.HandleFunc("/paid", func(response http.ResponseWriter, request *http.Request) {
		body, err := io.ReadAll(io.LimitReader(request.Body, 64<<20)) // the largest payload
		switch {
		case err != nil:
			response.WriteHeader(http.StatusInternalServerError)
		case !hasKey:
			log.Print("invalid signing secret: check SIGNING_SECRET")
			response.WriteHeader(http.StatusServiceUnavailable)
		case !isSigned(key, request.Header, body):
			response.WriteHeader(http.StatusUnauthorized)
		default:
			fmt.Println(string(body))
		}
	})
	listener, err := net.Listen("tcp", "127.0.0.1:9000")
	if err != nil {
		log.Fatal(err)
	}
	job := `{"queue": "hooks", "payload": {"order": 4711}, "target": {"type": "http", "url": "http://127.0.0.1:9000/paid"}}`
	if err := enqueue("paid-4711", job); err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.Serve(listener, nil))
}
