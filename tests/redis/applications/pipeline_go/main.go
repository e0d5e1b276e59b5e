// Sends pipelines with go-redis. test_retries.py says how it is run.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	var pipelines [][][]any
	if err := json.NewDecoder(os.Stdin).Decode(&pipelines); err != nil {
		log.Fatal(err)
	}
	client := redis.NewUniversalClient(&redis.UniversalOptions{
		Addrs:         []string{os.Args[1] + ":" + os.Args[2]},
		IsClusterMode: os.Args[3] == "cluster",
	})
	for _, commands := range pipelines {
		pipeline := client.Pipeline()
		for _, words := range commands {
			pipeline.Do(context.Background(), words...)
		}
		// The error of Exec is that of one of the commands.
		results, _ := pipeline.Exec(context.Background())
		for _, result := range results {
			if err := result.Err(); err != nil {
				fmt.Println(err)
			} else {
				fmt.Println("done")
			}
		}
	}
}
