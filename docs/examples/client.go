// A client that finds the nearest region, with deadlines, retries and a session, as ../clients.md describes. Usage: go run client.go URL...
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

const tries = 5

// OutcomeUnknown means that the write may be applied. Repeat it with this key. After any other error, nothing was applied.
type OutcomeUnknown struct{ Key string }

func (e OutcomeUnknown) Error() string { return "outcome unknown: " + e.Key }

// Problem is a daemon's refusal.
type Problem struct {
	Type       string
	Status     int
	Retryable  bool
	retryAfter int
}

func (p Problem) Error() string { return p.Type }

// look reads the JSON of a GET without a token, and tells whether that succeeded.
func look(url string, into any) bool {
	answer, err := (&http.Client{Timeout: 2 * time.Second}).Get(url)
	if err != nil {
		return false
	}
	defer answer.Body.Close()
	return answer.StatusCode == 200 && json.NewDecoder(answer.Body).Decode(into) == nil
}

// NearestFirst gives the seeds and the daemons that they list, by how soon they pass their health check. HTTPS never leads to HTTP.
func NearestFirst(seeds []string) []string {
	urls := map[string]bool{}
	for _, seed := range seeds {
		seed = strings.TrimRight(seed, "/")
		urls[seed] = true
		var told struct {
			Regions []struct{ Daemons []struct{ URL string } }
		}
		look(seed+"/v1/regions", &told)
		for _, region := range told.Regions {
			for _, daemon := range region.Daemons {
				if strings.HasPrefix(daemon.URL, "https:") || daemon.URL != "" && strings.HasPrefix(seed, "http:") {
					urls[daemon.URL] = true
				}
			}
		}
	}
	type check struct {
		url    string
		passed bool
	}
	checks, sorted := make(chan check), map[bool][]string{}
	for url := range urls {
		go func() { checks <- check{url, look(url+"/v1/health", &struct{}{})} }()
	}
	for range urls {
		next := <-checks
		sorted[next.passed] = append(sorted[next.passed], next.url)
	}
	return append(sorted[true], sorted[false]...)
}

// Client is one session. Its calls are made one after another.
type Client struct {
	URLs   []string
	Header http.Header
}

func (c *Client) send(ctx context.Context, method, path string, body []byte, key string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, c.URLs[0]+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header = c.Header.Clone()
	if key != "" {
		// In lower case: net/http silently repeats a request that has "Idempotency-Key", which would hide an unknown try.
		request.Header["idempotency-key"] = []string{key}
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	if session := answer.Header.Get("Isochrone-Session"); session != "" {
		c.Header.Set("Isochrone-Session", session)
	}
	if answer.StatusCode < 300 {
		return io.ReadAll(answer.Body)
	}
	var problem Problem
	if json.NewDecoder(answer.Body).Decode(&problem) != nil || problem.Type == "" {
		return nil, fmt.Errorf("not a daemon's answer: %s", answer.Status)
	}
	problem.retryAfter, _ = strconv.Atoi(answer.Header.Get("Retry-After"))
	return nil, problem
}

// Call returns the answer's body. The key is empty, or that of an earlier OutcomeUnknown.
func (c *Client) Call(ctx context.Context, method, path string, body []byte, key string) (data []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	deadline, _ := ctx.Deadline()
	unknown := key != ""
	if key == "" && method != "GET" {
		key = fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
	}
	for attempt := 1; ; attempt++ {
		if data, err = c.send(ctx, method, path, body, key); err == nil {
			return data, nil
		}
		problem, answered := err.(Problem)
		unknown = unknown || !answered || problem.Status == 500 || problem.Status == 504 || problem.Type == "/problems/request-in-progress"
		if answered && !problem.Retryable {
			break
		}
		c.URLs = append(c.URLs[1:], c.URLs[0])
		pause := time.Duration(problem.retryAfter)*time.Second + rand.N(50*time.Millisecond<<attempt)
		if attempt == tries || ctx.Err() != nil || pause >= time.Until(deadline) {
			break
		}
		time.Sleep(pause)
	}
	if key != "" && unknown {
		return nil, OutcomeUnknown{key}
	}
	return nil, err
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: go run client.go URL...")
	}
	client := Client{URLs: NearestFirst(os.Args[1:]), Header: http.Header{}}
	if token := os.Getenv("ISOCHRONE_TOKEN"); token != "" {
		client.Header.Set("Authorization", "Bearer "+token)
	}
	if _, err := client.Call(context.Background(), "PUT", "/v1/kv/data/go", []byte("hello from Go"), ""); err != nil {
		log.Fatal(err)
	}
	slices.Reverse(client.URLs) // the session carries the write to another region
	value, err := client.Call(context.Background(), "GET", "/v1/kv/data/go", nil, "")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s (%d daemons)\n", value, len(client.URLs))
}
