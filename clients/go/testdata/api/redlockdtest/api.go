package redlockdtest

import (
	"testing"

	redlockd "redlockd/clients/go"
)

type Service struct{ _ func() }

func New(testing.TB) *Service { panic(0) }

func (*Service) Client() *redlockd.Client { panic(0) }

func (*Service) Hold(string, string) func() { panic(0) }

func (*Service) IsHeld(string) bool { panic(0) }

func (*Service) Lose(string) { panic(0) }

func (*Service) SetUnavailable(bool) { panic(0) }
