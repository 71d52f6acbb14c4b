package redlockd

import (
	"fmt"
	"net/netip"
	"net/url"
	"strings"
)

const (
	defaultServer = "http://127.0.0.1:50051"
	unix          = "unix:"
)

// address is the parsed address of a proxy.
type address struct {
	// base is the scheme and host with which request URLs start.
	base string
	// host is the proxy's host name or IP address, or empty for a Unix socket.
	host string
	// socket is the path of the proxy's Unix socket, or empty for TCP.
	socket string
	// isImplicitPlaintext is set if the address means http only because it has no scheme.
	isImplicitPlaintext bool
}

// String returns the address in the form that users write.
func (a address) String() string {
	if a.socket != "" {
		return unix + a.socket
	}
	return a.base
}

// parseAddresses parses proxy addresses. Each string may be a comma-separated list.
func parseAddresses(servers []string, credentials *credentials) ([]address, error) {
	var addresses []address
	entries := strings.Split(strings.Join(servers, ","), ",")
	for _, entry := range entries {
		// Check all entries before any error quotes one, because a comma can split a password.
		if strings.Contains(entry, "@") && !strings.HasPrefix(trimmed(entry), unix) {
			return nil, &Invalid{Detail: "a proxy address must not contain a user name or password"}
		}
	}
	for _, entry := range entries {
		if entry = trimmed(entry); entry == "" {
			continue
		}
		address, reason := parseAddress(entry, credentials.hasTLS())
		if reason != "" {
			return nil, &Invalid{Detail: sanitize(entry) + ": " + reason + "; expected a URL such as " + defaultServer}
		}
		if credentials.tokenFile != "" && address.isImplicitPlaintext && !isLoopback(address.host) {
			const format = "%[1]s: the token would be sent unencrypted; write https://%[1]s, or http://%[1]s if the network encrypts it"
			return nil, &Invalid{Detail: fmt.Sprintf(format, sanitize(entry))}
		}
		addresses = append(addresses, address)
	}
	if len(addresses) == 0 {
		return nil, &Invalid{Detail: "no proxy address was given"}
	}
	return addresses, nil
}

func parseAddress(text string, hasTLS bool) (found address, reason string) {
	if path, ok := strings.CutPrefix(text, unix); ok {
		path = strings.TrimPrefix(path, "//")
		if !strings.HasPrefix(path, "/") {
			return found, "the socket path must be absolute"
		}
		return address{base: "http://localhost", socket: path}, ""
	}
	isBare := !strings.Contains(text, "://")
	if isBare && hasTLS {
		text = "https://" + text
	} else if isBare {
		text = "http://" + text
	}
	parsed, err := url.Parse(text)
	switch {
	case err != nil:
		return found, "not a valid URL"
	case parsed.Scheme != "http" && parsed.Scheme != "https":
		return found, "the scheme must be http, https or unix"
	case parsed.Hostname() == "":
		return found, "the host is missing"
	case strings.Trim(parsed.Path, "/") != "" || parsed.RawQuery != "" || parsed.Fragment != "":
		return found, "a proxy address must not contain a path, query or fragment"
	}
	return address{base: parsed.Scheme + "://" + parsed.Host, host: parsed.Hostname(), isImplicitPlaintext: isBare && !hasTLS}, ""
}

func isLoopback(host string) bool {
	ip, _ := netip.ParseAddr(host)
	return ip.IsLoopback() || strings.EqualFold(host, "localhost")
}
