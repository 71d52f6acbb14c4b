package redlockd

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"redlockd/clients/go/internal/testcluster"
)

// authority signs certificates for a test.
type authority struct {
	t           testing.TB
	directory   string
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

func newAuthority(t testing.TB, directory string) *authority {
	a := &authority{t: t, directory: directory}
	a.certificate, a.key = a.sign("ca", &x509.Certificate{IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign})
	return a
}

func (a *authority) path(name string) string { return filepath.Join(a.directory, name) }

func (a *authority) write(name string, text []byte) {
	if err := os.WriteFile(a.path(name), text, 0o600); err != nil {
		a.t.Fatal(err)
	}
}

// sign writes name.crt and name.key.
func (a *authority) sign(name string, template *x509.Certificate) (*x509.Certificate, *ecdsa.PrivateKey) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		a.t.Fatal(err)
	}
	template.SerialNumber, template.Subject = big.NewInt(time.Now().UnixNano()), pkix.Name{CommonName: name, Organization: []string{filepath.Base(a.directory)}}
	template.NotBefore, template.NotAfter = time.Now().Add(-time.Hour), time.Now().Add(time.Hour)
	parent, signer := a.certificate, a.key
	if parent == nil {
		parent, signer = template, key
	}
	signed, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer)
	if err != nil {
		a.t.Fatal(err)
	}
	encoded, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		a.t.Fatal(err)
	}
	a.write(name+".crt", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed}))
	a.write(name+".key", pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: encoded}))
	certificate, err := x509.ParseCertificate(signed)
	if err != nil {
		a.t.Fatal(err)
	}
	return certificate, key
}

func TestTLSCertificatesTokensAndSockets(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, t.TempDir())
	ca.sign("proxy", &x509.Certificate{IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: []string{"proxy.internal"}})
	ca.sign("worker", &x509.Certificate{DNSNames: []string{"worker.internal"}})
	const token = "rlt_topsecret"
	ca.write("token", []byte(token+"\n"))
	ca.write("access.toml", []byte(fmt.Sprintf(`
		worker = { certificates = ["dns:worker.internal"], lock = ["worker"] }
		ci = { tokens = ["sha256:%x"], lock = ["ci", "memory"] }
		local = { users = ["%d"], lock = ["local"] }
	`, sha256.Sum256([]byte(token)), os.Getuid())))
	socket := ca.path("socket")
	cluster := testcluster.Start(t, "--tls-cert-file", ca.path("proxy.crt"), "--tls-key-file", ca.path("proxy.key"),
		"--tls-client-ca-file", ca.path("ca.crt"), "--access-file", ca.path("access.toml"), "--socket", socket)
	encrypted := []string{strings.Replace(cluster.URL, "http://", "https://", 1)}

	// A configuration that the program shares with an HTTP/2 client.
	inMemory := &tls.Config{RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"}}
	inMemory.RootCAs.AddCert(ca.certificate)

	for name, config := range map[string]Config{
		"memory": {Servers: encrypted, TLS: inMemory, TokenFile: ca.path("token")},
		"worker": {Servers: encrypted, CAFile: ca.path("ca.crt"), CertFile: ca.path("worker.crt"), KeyFile: ca.path("worker.key")},
		"ci":     {Servers: encrypted, CAFile: ca.path("ca.crt"), TokenFile: ca.path("token"), ServerName: "proxy.internal"},
		"local":  {Servers: []string{"unix:" + socket}},
	} {
		client, err := New(config)
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()
		_, lease, err := client.Lock(context.Background(), name, Options{})
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		// Canceling a waiting request half-closes both the TLS session and the TCP connection.
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		_, _, err = client.Lock(ctx, name, Options{TTL: 5 * time.Minute, Wait: time.Minute})
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("%s: %v", name, err)
		}
		if err := lease.Release(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if _, _, err := client.Lock(context.Background(), name, Options{Wait: 10 * time.Second}); err != nil {
			t.Errorf("%s after a canceled wait: %v", name, err)
		}
		var notAllowed *NotAllowed
		_, _, err = client.Lock(context.Background(), "other", Options{})
		if !errors.As(err, &notAllowed) || strings.Contains(err.Error(), token) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// The first call can time out while the system's root certificates are being loaded.
	untrusting := connect(t, encrypted...)
	testcluster.Until(t, "an unknown authority error", func() bool {
		_, _, err := untrusting.Leader(context.Background(), "a")
		return err != nil && strings.Contains(err.Error(), "unknown authority")
	})
}

// newTLSMock starts a mock that verifies optional client certificates against clientCA. Like a proxy,
// it rejects an acquire without credentials.
func newTLSMock(t *testing.T, serverCA, clientCA *authority) *mock {
	certificate, key := serverCA.sign("proxy", &x509.Certificate{IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}})
	m := &mock{t: t, handlers: make(map[string]http.HandlerFunc)}
	m.Server = httptest.NewUnstartedServer(m)
	m.Config.ErrorLog = log.New(io.Discard, "", 0)
	m.TLS = &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{certificate.Raw}, PrivateKey: key}},
		ClientAuth:   tls.VerifyClientCertIfGiven, ClientCAs: x509.NewCertPool(),
	}
	m.TLS.ClientCAs.AddCert(clientCA.certificate)
	m.on("Acquire", func(w http.ResponseWriter, r *http.Request) {
		if len(r.TLS.PeerCertificates) == 0 && r.Header.Get("Authorization") == "" {
			respondWith(http.StatusUnauthorized, `{"code": "unauthenticated"}`)(w, r)
			return
		}
		grants("60s", "0s")(w, r)
	})
	m.StartTLS()
	t.Cleanup(m.Close)
	return m
}

func TestClientPassesOverAProxyThatDoesNotTrustItsCA(t *testing.T) {
	t.Parallel()
	oldCA, newCA := newAuthority(t, t.TempDir()), newAuthority(t, t.TempDir())
	newCA.sign("worker", &x509.Certificate{DNSNames: []string{"worker.internal"}})
	newCA.write("token", []byte("rlt_topsecret"))
	certFile, keyFile := newCA.path("worker.crt"), newCA.path("worker.key")
	inMemory, err := tls.LoadX509KeyPair(certFile, keyFile)
	if err != nil {
		t.Fatal(err)
	}
	outdated, updated := newTLSMock(t, oldCA, oldCA), newTLSMock(t, oldCA, newCA)
	both := []string{outdated.URL, updated.URL}

	for name, config := range map[string]Config{
		"files":  {Servers: both, CertFile: certFile, KeyFile: keyFile},
		"memory": {Servers: both, TLS: &tls.Config{Certificates: []tls.Certificate{inMemory}}},
		"a token needs no trusted certificate": {
			Servers: []string{outdated.URL}, CertFile: certFile, KeyFile: keyFile, TokenFile: newCA.path("token"),
		},
	} {
		config.CAFile = oldCA.path("ca.crt")
		client, err := New(config)
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()

		if err := client.Do(context.Background(), "a", Options{}, func(context.Context, *Lease) error { return nil }); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestNewRejectsInvalidConfig(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, t.TempDir())
	ca.write("words", []byte("two words"))
	for name, config := range map[string]Config{
		"no such file":              {CAFile: ca.path("missing")},
		"no PEM certificate":        {CAFile: ca.path("words")},
		"both CertFile and KeyFile": {CertFile: ca.path("ca.crt")},
		"expected one token":        {TokenFile: ca.path("words")},
		"user name or password":     {Servers: []string{"http://user:pass,word@host"}},
		"http, https or unix":       {Servers: []string{"redis://host"}},
		"must be absolute":          {Servers: []string{"unix:socket"}},
		"path, query or fragment":   {Servers: []string{"http://host/path"}},
		"host is missing":           {Servers: []string{"http://:1"}},
		"no proxy address":          {Servers: []string{" , "}},
		`\x1b: not a valid URL`:     {Servers: []string{"a\x1b"}},
	} {
		var invalid *Invalid
		_, err := New(config)
		if !errors.As(err, &invalid) || !strings.Contains(err.Error(), name) || strings.Contains(err.Error(), "pass,") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestAddresses(t *testing.T) {
	t.Parallel()
	addresses, err := parseAddresses([]string{"\ufeff 127.0.0.1:1 ,http://a:2/", "https://[::1]:3", "unix:///run/b@c.sock"}, &credentials{})
	if text := fmt.Sprint(addresses); err != nil || text != "[http://127.0.0.1:1 http://a:2 https://[::1]:3 unix:/run/b@c.sock]" {
		t.Errorf("%s, %v", text, err)
	}
}

func TestBareAddressNeverSendsATokenToAnotherHostInPlaintext(t *testing.T) {
	t.Parallel()
	token := credentials{tokenFile: "token"}
	for _, test := range []struct {
		server      string
		credentials credentials
		// want is empty if the address is refused.
		want string
	}{
		{"proxy.invalid:1", credentials{}, "http://proxy.invalid:1"},
		{"proxy.invalid:1", credentials{caFile: "ca", tokenFile: "token"}, "https://proxy.invalid:1"},
		{"localhost:1", credentials{certFile: "cert", keyFile: "key"}, "https://localhost:1"},
		{"proxy.invalid:1", credentials{base: &tls.Config{}}, "https://proxy.invalid:1"},
		{"http://proxy.invalid:1", credentials{caFile: "ca", tokenFile: "token"}, "http://proxy.invalid:1"},
		{"http://proxy.invalid:1", token, "http://proxy.invalid:1"},
		{"LocalHost:1", token, "http://LocalHost:1"},
		{"127.0.0.2:1", token, "http://127.0.0.2:1"},
		{"[::1]:1", token, "http://[::1]:1"},
		{"unix:/socket", token, "unix:/socket"},
		{"proxy.invalid:1", token, ""},
		{"192.0.2.1:1", token, ""},
		{"127.0.0.1.invalid:1", token, ""},
		{"localhost:1,proxy.invalid:1", token, ""},
	} {
		addresses, err := parseAddresses([]string{test.server}, &test.credentials)

		if test.want == "" && (!errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "write https://")) {
			t.Errorf("%s: got %v and %v, want a refusal", test.server, addresses, err)
		}
		if test.want != "" && (err != nil || addresses[0].String() != test.want) {
			t.Errorf("%s: got %v and %v, want %s", test.server, addresses, err, test.want)
		}
	}
}
