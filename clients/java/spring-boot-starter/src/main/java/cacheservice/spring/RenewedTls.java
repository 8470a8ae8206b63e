package cacheservice.spring;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.net.Socket;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.cert.CertificateException;
import java.security.cert.X509Certificate;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.X509ExtendedKeyManager;
import javax.net.ssl.X509ExtendedTrustManager;
import org.apache.commons.logging.LogFactory;
import org.springframework.boot.autoconfigure.ssl.PropertiesSslBundle;
import org.springframework.boot.autoconfigure.ssl.SslProperties;
import org.springframework.boot.io.ApplicationResourceLoader;
import org.springframework.boot.ssl.SslBundle;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.core.io.ResourceLoader;

/** Reads an SSL bundle again for new connections, at most once a second, so that they use a renewed certificate. */
final class RenewedTls {
  private static final long READ_NANOS = 1_000_000_000;

  /** The number is a part of the key's alias, so that a handshake's key and certificate are from the same reading. */
  private record Reading(int number, X509ExtendedKeyManager keys, X509ExtendedTrustManager trust) {}

  private final Supplier<SslBundle> bundle;
  private Reading current, previous;
  private long readAt = System.nanoTime();

  private RenewedTls(Supplier<SslBundle> bundle) {
    this.bundle = bundle;
    current = previous = read(0);
  }

  /** Spring Boot reads a bundle's files again only with {@code reload-on-update}. {@code properties} may be null. */
  static ChannelCredentials credentials(String name, SslBundles bundles, SslProperties properties, ResourceLoader resources) {
    var pem = properties == null ? null : properties.getBundle().getPem().get(name);
    var jks = properties == null ? null : properties.getBundle().getJks().get(name);
    var files = ApplicationResourceLoader.get(resources, true);
    var tls =
        new RenewedTls(() ->
            pem != null ? PropertiesSslBundle.get(pem, files) : jks != null ? PropertiesSslBundle.get(jks, files) : bundles.getBundle(name));
    return TlsChannelCredentials.newBuilder().keyManager(tls.new Keys()).trustManager(tls.new Trust()).build();
  }

  private Reading read(int number) {
    var managers = bundle.get().getManagers();
    return new Reading(
        number, first(X509ExtendedKeyManager.class, managers.getKeyManagers()), first(X509ExtendedTrustManager.class, managers.getTrustManagers()));
  }

  private static <T> T first(Class<T> type, Object[] managers) {
    return Stream.of(managers).filter(type::isInstance).map(type::cast).findFirst()
        .orElseThrow(() -> new IllegalArgumentException("the SSL bundle has no " + type.getSimpleName()));
  }

  private synchronized Reading latest() {
    if (System.nanoTime() - readAt < READ_NANOS) return current;
    try {
      Reading next = read(current.number() + 1);
      previous = current;
      current = next;
    } catch (RuntimeException error) {
      LogFactory.getLog(RenewedTls.class).warn("the SSL bundle cannot be read, so its previous certificates stay in use: " + error);
    }
    readAt = System.nanoTime();
    return current;
  }

  private synchronized X509ExtendedKeyManager keysOf(String alias) {
    return (alias.startsWith(previous.number() + "/") ? previous : current).keys();
  }

  private final class Keys extends X509ExtendedKeyManager {
    @Override
    public String chooseEngineClientAlias(String[] types, Principal[] issuers, SSLEngine engine) {
      Reading reading = latest();
      String alias = reading.keys().chooseEngineClientAlias(types, issuers, engine);
      return alias == null ? null : reading.number() + "/" + alias;
    }

    @Override public X509Certificate[] getCertificateChain(String alias) { return keysOf(alias).getCertificateChain(alias.split("/", 2)[1]); }
    @Override public PrivateKey getPrivateKey(String alias) { return keysOf(alias).getPrivateKey(alias.split("/", 2)[1]); }
    @Override public String chooseClientAlias(String[] types, Principal[] issuers, Socket socket) { return chooseEngineClientAlias(types, issuers, null); }
    @Override public String[] getClientAliases(String type, Principal[] issuers) { return null; }
    @Override public String[] getServerAliases(String type, Principal[] issuers) { return null; }
    @Override public String chooseServerAlias(String type, Principal[] issuers, Socket socket) { return null; }
  }

  private final class Trust extends X509ExtendedTrustManager {
    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
      latest().trust().checkServerTrusted(chain, type, engine);
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
      latest().trust().checkServerTrusted(chain, type, socket);
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
      latest().trust().checkServerTrusted(chain, type);
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
      throw new CertificateException("this is a client");
    }

    @Override public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException { checkClientTrusted(chain, type); }
    @Override public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException { checkClientTrusted(chain, type); }
    @Override public X509Certificate[] getAcceptedIssuers() { return latest().trust().getAcceptedIssuers(); }
  }
}
