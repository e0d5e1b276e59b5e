// Parses and validates host:port endpoints.

package connection

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"example.com/kv/internal/fault"
)

// Endpoints reads a list in which an item may hold several addresses with commas, as a variable does.
func Endpoints(items []string) ([]string, *fault.Fault) {
	var endpoints []string
	for address := range strings.SplitSeq(strings.Join(items, ","), ",") {
		address = strings.TrimSpace(address)
		if address == "" || slices.Contains(endpoints, address) {
			continue
		}
		if strings.Contains(address, "@") {
			// It is not repeated, since it may hold a password.
			return nil, fault.Invalid("endpoints", "an endpoint contains @: write host:port, and pass credentials as an option")
		}
		if err := check(address); err != nil {
			return nil, fault.Invalid("endpoints", "%q %v", address, err)
		}
		endpoints = append(endpoints, address)
	}
	if len(endpoints) == 0 {
		return nil, fault.Invalid("endpoints", "at least one is needed: host:port of any node")
	}
	return endpoints, nil
}

func check(address string) error {
	if strings.Contains(address, "/") {
		return errors.New("is a URL: write host:port alone, as in 10.0.0.1:7001")
	}
	host, port, err := net.SplitHostPort(address)
	switch {
	case err != nil && strings.Count(address, ":") > 1:
		return errors.New("is not host:port: put commas between addresses, and brackets around an IPv6 address")
	case err != nil:
		return errors.New("has no port: write host:port, as in 10.0.0.1:7001")
	case host == "":
		return errors.New("has no host: write host:port, as in 10.0.0.1:7001")
	}
	if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 {
		return errors.New("has no port in the range 1 to 65535")
	}
	const ofNames = "abcdefghijklmnopqrstuvwxyz0123456789.-_"
	if _, err := netip.ParseAddr(host); err != nil && strings.Trim(strings.ToLower(host), ofNames) != "" {
		return errors.New("has an invalid host name or IP address")
	}
	return nil
}

// isHere tells whether an address is of this machine.
func isHere(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip, _ := netip.ParseAddr(host)
	return host == "localhost" || ip.IsLoopback()
}
