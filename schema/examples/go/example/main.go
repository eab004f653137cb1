// Adds jobs to the topic go-jobs, runs them, and fails unless each has succeeded once. One job
// fails first, and one runs longer than its lease lasts.
//
// usage: go run ./example JOBS
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/url"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"
	"time"

	"narad"
)

func main() {
	jobs, err := strconv.Atoi(os.Args[len(os.Args)-1])
	if err == nil {
		err = run(jobs)
	}
	if err != nil {
		log.Fatal("FAILED: ", err)
	}
	fmt.Println(jobs, "jobs have succeeded once each")
}

func run(jobs int) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	client, err := narad.FromEnv()
	if err != nil {
		return err
	}
	client.Visibility = 5 * time.Second

	open := map[string]bool{}
	for number := 0; number < jobs; number++ {
		value := fmt.Sprintf("%d\xff", number)
		open[value] = true

		id := url.Values{"dedup_id": {fmt.Sprint(os.Getpid(), "-", number)}}
		if err := client.Produce(ctx, "go-jobs", []byte(value), id); err != nil {
			return err
		}
	}

	var lock sync.Mutex
	repeats := 0
	err = client.Work(ctx, "go-jobs", 8, func(_ context.Context, job narad.Job) error {
		value := string(job.Value)
		if value == "0\xff" && job.Deliveries == 1 {
			return errors.New("not yet")
		}
		if value == "1\xff" && job.Deliveries == 1 {
			time.Sleep(client.Visibility + 2*time.Second)
		}

		lock.Lock()
		defer lock.Unlock()
		if !open[value] || (value == "1\xff" && job.Deliveries > 1) {
			repeats++
		}
		if delete(open, value); len(open) == 0 {
			stop()
		}
		return nil
	})

	if err == nil && len(open)+repeats > 0 {
		return fmt.Errorf("%d jobs have not run, and %d ran twice", len(open), repeats)
	}
	return err
}
