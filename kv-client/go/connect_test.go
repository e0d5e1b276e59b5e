// Whom a client trusts, and how it says who it is.

package kv_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"testing"
	"time"

	"example.com/kv"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

func TestEndpointsOfTwoClustersAreRefused(t *testing.T) {
	both := endpoints(startNode(t, "ours"), startNode(t, "theirs"))
	// The second has only a moment to answer, which a busy machine may let pass.
	eventually(t, func() bool {
		client, err := kv.Connect(t.Context(), both, patient()...)
		if err == nil {
			client.Close()
			return false
		}
		fails(t, err, kv.ErrInvalidRequest, kv.NotApplied)
		return true
	})
}

func TestAClientThatNamesItsClusterTakesNoOther(t *testing.T) {
	theirs := endpoints(startNode(t, "theirs"))
	err := errorOf(kv.Connect(t.Context(), theirs, patient(kv.WithClusterID("ours"))...))
	fails(t, err, kv.ErrClusterMismatch, kv.NotApplied)
	equal(t, connect(t, append(theirs, endpoints(startNode(t, "ours"))...), kv.WithClusterID("ours")).ClusterID(), "ours")
}

func TestAClientWithAPasswordLogsInAgainWhenItsTokenIsRefused(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n), kv.WithPassword("ann", "secret"))
	must(client.Get(t.Context(), "a"))
	equal(t, n.logins.Load(), 1)
	n.revoked.Store(1)
	// A token that was just given is not asked for again.
	eventually(t, func() bool { return errorOf(client.Get(t.Context(), "a")) == nil })
	equal(t, n.logins.Load(), 2)
}

func TestAClientShowsItsCertificateToANodeThatAsks(t *testing.T) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	succeeds(t, err)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	signed := must(x509.CreateCertificate(rand.Reader, template, template, public, private))
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed})
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(private))})
	config := &tls.Config{Certificates: []tls.Certificate{must(tls.X509KeyPair(certificate, key))}, ClientAuth: tls.RequireAnyClientCert}
	secure := endpoints(startNode(t, "ours", grpc.Creds(credentials.NewTLS(config))))

	must(connect(t, secure, kv.WithClientCertificate(certificate, key), kv.WithCA(certificate)).Get(t.Context(), "a"))
	for _, options := range [][]kv.Option{nil, {kv.WithCA(certificate)}, {kv.WithTLS(nil), kv.WithClientCertificate(certificate, key)}} {
		err := errorOf(kv.Connect(t.Context(), secure, options...))
		fails(t, err, kv.ErrUnreachable, kv.NotApplied)
		t.Log(err)
	}
}
