package main

import (
	"context"
	"log"

	redlockd "redlockd/clients/go"
)

func main() {
	client, err := redlockd.FromEnv()
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	_, lease, err := client.Lock(context.Background(), "orders/42", redlockd.Options{})
	if err != nil {
		log.Fatal(err)
	}
	log.Println("token", lease.Token())
}
