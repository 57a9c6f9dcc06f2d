// Handles orders and publishes an invoice for each. See docs/guides/other-languages.md.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
)

type message struct {
	ID     string            `json:"id,omitempty"`
	Shard  int               `json:"shard,omitempty"`
	Key    string            `json:"key"`
	Fields map[string]string `json:"fields"`
}

func setting(name, fallback string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return fallback
}

// Returns the Authorization header that the application and its sidecars send.
func authorization() string {
	if secret := os.Getenv("RSC_SIDECAR_SECRET"); secret != "" {
		return "Bearer " + secret
	}
	return ""
}

func publish(messages ...message) error {
	body, err := json.Marshal(messages)
	if err != nil {
		return err
	}
	url := setting("PUBLISH_URL", "http://127.0.0.1:9000/publish")
	request, err := http.NewRequest(http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Authorization", authorization())
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	outcomes, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("failed to publish: %s", outcomes)
	}
	return err
}

func handle(response http.ResponseWriter, request *http.Request) {
	if request.Header.Get("Origin") != "" {
		http.Error(response, "web pages may not post here", http.StatusForbidden)
		return
	}
	if request.Header.Get("Authorization") != authorization() {
		http.Error(response, "wrong secret", http.StatusUnauthorized)
		return
	}
	var order message
	if err := json.NewDecoder(request.Body).Decode(&order); err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}
	if order.Key == "" { // no retry can fix this
		http.Error(response, "the order has no customer", http.StatusUnprocessableEntity)
		return
	}
	reference := fmt.Sprintf("%d/%s", order.Shard, order.ID) // an ID is unique only within its shard
	if err := publish(message{Key: order.Key, Fields: map[string]string{"order": reference}}); err != nil {
		http.Error(response, err.Error(), http.StatusInternalServerError)
		return
	}
	response.WriteHeader(http.StatusNoContent) // acknowledges the message
}

func main() {
	http.HandleFunc("/orders", handle)
	log.Fatal(http.ListenAndServe("127.0.0.1:"+setting("PORT", "3000"), nil))
}
