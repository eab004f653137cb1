// How a client trusts the nodes and proves who it is.

#pragma once

#include <kj/compat/tls.h>

#include <string>

namespace narad {

// The DNS name in every node's certificate, whatever its address.
constexpr const char* NODE_NAME = "node.narad.internal";

// The default is clear text without a login. A password goes before a token, and that before a certificate.
struct Credentials {
  std::string certsDir;  // has ca.crt
  std::string user;      // without a secret: logs in with user.NAME.crt and .key of certsDir
  std::string password;
  std::string token;
  bool tlsOff = false;  // clear text, even for secrets

  // From NARAD_CERTS_DIR, NARAD_TLS, NARAD_USER, NARAD_PASSWORD[_FILE] and NARAD_TOKEN[_FILE]. Throws Error.
  static Credentials fromEnv();

  // Reads the certificates; null for clear text. Throws Error.
  kj::Own<kj::TlsContext> tls() const;

  const std::string& secret() const { return password.empty() ? token : password; }
};

// Throws the Error that says what is wrong with a certificate, if that is why a connection broke.
void throwIfCertificate(const kj::Exception& broken);

}  // namespace narad
