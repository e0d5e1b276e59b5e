#!/usr/bin/env bash
# Writes one throwaway key and its certificate in the formats of OpenSSL 3.0, for the tests of src/tls/pem.rs.
set -euo pipefail
cd "$(dirname "$0")"
passphrase=pass:only-for-tests
openssl ecparam -name prime256v1 -genkey -out sec1.key
openssl pkey -in sec1.key -out pkcs8.key
openssl pkcs8 -topk8 -in sec1.key -nocrypt -outform DER -out pkcs8.der
openssl pkcs8 -topk8 -in sec1.key -passout "$passphrase" -out encrypted.key
openssl pkcs8 -topk8 -in sec1.key -passout "$passphrase" -outform DER -out encrypted.der
openssl ec -in sec1.key -aes256 -passout "$passphrase" -out encrypted-traditional.key
openssl req -x509 -key sec1.key -subj /CN=localhost -days 36500 -out certificate.pem
openssl x509 -in certificate.pem -outform DER -out certificate.der
openssl req -new -key sec1.key -subj /CN=localhost | openssl x509 -req -signkey sec1.key -days 36500 -out version-1.pem
openssl pkcs12 -export -in certificate.pem -inkey sec1.key -passout "$passphrase" -out archive.p12
openssl pkcs12 -in archive.p12 -passin "$passphrase" -nodes -out from-archive.pem
