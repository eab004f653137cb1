// Reads certificates and secrets, and puts OpenSSL's errors into words.

#include <cstdlib>
#include <fstream>
#include <sstream>

#include "narad.h"

namespace narad {
namespace {

Error noCertificate(const std::string& why) {
  return Error(ErrorCode::REFUSED, "no certificate: " + why,
               "set NARAD_CERTS_DIR to the files that narad cert has made", 0, "no_certificate");
}

std::string variable(const std::string& name) {
  const char* value = std::getenv(name.c_str());
  return value ? value : "";
}

// Empty if it cannot be read.
std::string contentOf(const std::string& path) {
  std::ostringstream out;
  out << std::ifstream(path).rdbuf();
  auto text = out.str();
  return text.rfind("\xEF\xBB\xBF", 0) == 0 ? text.substr(3) : text;
}

std::string secretOf(const std::string& name) {
  auto path = variable(name + "_FILE");
  if (path.empty()) return variable(name);
  auto line = contentOf(path);
  line.erase(line.find_last_not_of("\r\n") + 1);
  if (line.empty() || line.find('\n') != line.npos) {
    throw Error(ErrorCode::INVALID, "cannot read a secret from " + path, "it must have one line of text");
  }
  return line;
}

std::string pemOf(const std::string& path) {
  auto pem = contentOf(path);
  if (pem.find("-----BEGIN") == pem.npos) throw noCertificate("cannot read " + path + " as PEM");
  return pem;
}

// ca.crt has several while the authority is replaced. KJ would take them for a chain and trust the first only.
std::vector<kj::TlsCertificate> authorities(const std::string& pem) {
  std::vector<kj::TlsCertificate> all;
  for (size_t at = pem.find("-----BEGIN"); at != pem.npos;) {
    size_t next = pem.find("-----BEGIN", at + 1);
    all.emplace_back(kj::StringPtr(pem.substr(at, next - at).c_str()));
    at = next;
  }
  return all;
}

}  // namespace

Credentials Credentials::fromEnv() {
  auto mode = variable("NARAD_TLS");
  if (!mode.empty() && mode != "off" && variable("NARAD_CERTS_DIR").empty()) throw noCertificate("TLS needs ca.crt");
  return {variable("NARAD_CERTS_DIR"), variable("NARAD_USER"), secretOf("NARAD_PASSWORD"), secretOf("NARAD_TOKEN"),
          mode == "off"};
}

kj::Own<kj::TlsContext> Credentials::tls() const {
  if (user.empty() && !password.empty()) throw Error(ErrorCode::INVALID, "a password needs a user", "set NARAD_USER");
  bool byCertificate = !user.empty() && secret().empty();
  if (tlsOff || certsDir.empty()) {
    if (byCertificate || (!tlsOff && !secret().empty())) throw noCertificate("a login needs TLS and ca.crt");
    return {};
  }
  try {
    auto trusted = authorities(pemOf(certsDir + "/ca.crt"));
    kj::TlsContext::Options options;
    options.useSystemTrustStore = false;
    options.trustedCertificates = kj::arrayPtr(trusted.data(), trusted.size());
    if (!byCertificate) return kj::heap<kj::TlsContext>(kj::mv(options));
    auto stem = certsDir + "/user." + user;
    kj::TlsKeypair own{kj::StringPtr(pemOf(stem + ".key").c_str()), kj::StringPtr(pemOf(stem + ".crt").c_str())};
    options.defaultKeypair = own;
    return kj::heap<kj::TlsContext>(kj::mv(options));
  } catch (const kj::Exception& error) {
    throw noCertificate("a file in " + certsDir + " is damaged: " + error.getDescription().cStr());
  }
}

void throwIfCertificate(const kj::Exception& broken) {
  // KJ passes on OpenSSL's words only, not its codes.
  std::string why = broken.getDescription().cStr();
  auto has = [&](const char* words) { return why.find(words) != why.npos; };
  if (!has("is not trusted") && !has("verify failed") && !has(" alert ")) return;
  std::string whose = has(" alert ") ? "our certificate" : "the node's certificate";
  auto refuse = [](const char* detail, const std::string& message, const char* hint) {
    throw Error(ErrorCode::REFUSED, message, hint, 0, detail);
  };
  if (has("expired")) refuse("expired", whose + " has expired", "renew it with narad cert");
  if (has("not yet valid")) refuse("not_yet_valid", whose + " is not valid yet", "compare the clocks");
  if (has("mismatch") || has("purpose")) {
    refuse("wrong_name", "wrong name: the server's certificate is not that of a node", "check the address");
  }
  if (has("issuer") || has("first certificate") || has("signed") || has("signature") || has("unknown ca") ||
      has("decrypt error")) {
    refuse("unknown_authority", "unknown authority: " + whose + " is not signed by the other side's ca.crt",
           "use the files of this cluster");
  }
}

}  // namespace narad
