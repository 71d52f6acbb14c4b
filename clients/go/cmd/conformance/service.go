package main

import (
	"fmt"
	"log"
	"os"
	"testing"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/redlockdtest"
)

// service is the source of the driver's clients: real proxies or the test double.
type service struct {
	connect func() (*redlockd.Client, error)
	// double is nil for real proxies.
	double *redlockdtest.Service
}

func serviceFromEnv() service {
	if os.Getenv("CONFORMANCE_DOUBLE") == "1" {
		return newDouble()
	}
	return service{connect: redlockd.FromEnv}
}

func newDouble() service {
	double := redlockdtest.New(standaloneTest{})
	return service{double: double, connect: func() (*redlockd.Client, error) { return double.Client(), nil }}
}

// simulate runs a lose or outage command.
func (s service) simulate(c command) error {
	switch {
	case s.double == nil:
		return fmt.Errorf("the command %q needs the test double; set CONFORMANCE_DOUBLE=1", c.Do)
	case c.Do == "lose":
		s.double.Lose(c.Name)
	case c.Counter:
		s.double.SetCounterUnavailable(c.On)
	default:
		s.double.SetUnavailable(c.On)
	}
	return nil
}

// standaloneTest has the methods of testing.TB that the double needs to create clients.
type standaloneTest struct{ testing.TB }

// Cleanup does nothing, because the driver closes its clients.
func (standaloneTest) Cleanup(func()) {}

func (standaloneTest) Fatal(arguments ...any) { log.Fatal(arguments...) }
