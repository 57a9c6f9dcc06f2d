package dev.rsc;

import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.time.Duration;
import java.util.Base64;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/**
 * The settings of one client.
 *
 * @param program the program that was named, or {@code null}
 */
record Settings(String stream, Map<String, Object> options, Map<String, String> variables, Path program) {
    private static final Pattern TLS_URL = Pattern.compile("(https|rediss|valkeys):", Pattern.CASE_INSENSITIVE);

    /** Returns the form that the child expects. */
    Map<String, Object> encode() {
        var encoded = new HashMap<String, Object>(Map.of("stream", stream, "options", options, "variables", variables));
        if (TLS_URL.matcher(options.values() + " " + variables.values()).find()) {
            encoded.put("trust", Map.of("pem", trustedCas(), "includesSystem", false));
        }
        return encoded;
    }

    /** Returns the value of the option {@code name} in the form that the child expects. */
    static String encodeDuration(String name, Duration duration) {
        if (duration.isNegative()) {
            throw new ConfigException(name + " must not be negative");
        }
        return TimeUnit.MILLISECONDS.convert(duration) + "ms";
    }

    private static String trustedCas() {
        try {
            var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
            factory.init((KeyStore) null);
            var pem = new StringBuilder();
            for (var certificate : ((X509TrustManager) factory.getTrustManagers()[0]).getAcceptedIssuers()) {
                var body = Base64.getMimeEncoder().encodeToString(certificate.getEncoded());
                pem.append("-----BEGIN CERTIFICATE-----\n").append(body).append("\n-----END CERTIFICATE-----\n");
            }
            return pem.toString();
        } catch (GeneralSecurityException error) {
            throw new ConfigException("failed to read the JVM's trusted CAs: " + error);
        }
    }

    /** Leaves out the values, which can be passwords. */
    @Override
    public String toString() {
        return "Settings[" + stream + "]";
    }
}
