// Handles orders and publishes an invoice for each. See docs/guides/other-languages.md.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"
)

type message[Data any] struct {
	ID   string `json:"id,omitempty"`
	Key  string `json:"key"`
	Data Data   `json:"data"`
}

type order struct {
	Amount *int64 `json:"amount"`
}

type invoice struct {
	Order  string `json:"order"`
	Amount int64  `json:"amount"`
}

// The sidecar answers a publish within 22 s, even while Redis is down.
var client = &http.Client{Timeout: 25 * time.Second}

func setting(name, fallback string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return fallback
}

// Returns the Authorization header that the application and its sidecar send.
func authorization() string {
	if secret := os.Getenv("RSC_SIDECAR_SECRET"); secret != "" {
		return "Bearer " + secret
	}
	return ""
}

func publish[Data any](stream string, messages ...message[Data]) error {
	body, err := json.Marshal(messages)
	if err != nil {
		return err
	}
	url := setting("SIDECAR_URL", "http://127.0.0.1:9000") + "/publish/" + stream
	request, err := http.NewRequest(http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Authorization", authorization())
	response, err := client.Do(request)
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
	body, err := io.ReadAll(request.Body)
	if err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}
	var received message[order]
	if json.Unmarshal(body, &received) != nil || received.Key == "" || received.Data.Amount == nil {
		// The message is retried, because a newer version of this program may understand it.
		http.Error(response, "an order needs a key and an amount", http.StatusBadRequest)
		return
	}
	if *received.Data.Amount < 0 {
		// No retry can help. The message becomes a dead letter, and its key goes on without it.
		response.Header().Set("Rsc-Dead-Letter", "true")
		http.Error(response, "the amount is negative", http.StatusUnprocessableEntity)
		return
	}
	data := invoice{Order: received.ID, Amount: *received.Data.Amount}
	if err := publish("invoice-events", message[invoice]{Key: received.Key, Data: data}); err != nil {
		http.Error(response, err.Error(), http.StatusInternalServerError)
		return
	}
	response.WriteHeader(http.StatusNoContent) // acknowledges the message
}

func main() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM, os.Interrupt)
	http.HandleFunc("/orders", handle)
	server := &http.Server{Addr: "127.0.0.1:" + setting("PORT", "3000")}
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	<-signals
	// Closes the port, and waits for the running requests.
	if err := server.Shutdown(context.Background()); err != nil {
		log.Fatal(err)
	}
}
