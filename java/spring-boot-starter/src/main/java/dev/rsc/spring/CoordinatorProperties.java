package dev.rsc.spring;

import dev.rsc.ClientBuilder;
import dev.rsc.Credentials;
import java.nio.file.Path;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The coordinators and their credentials. It is no bean, because {@link ConfiguredServers} chooses its source.
 *
 * @param coordinator The URL of each coordinator.
 * @param coordinatorCaFile A PEM file of the CAs that are trusted for https. Default: those that the JVM trusts.
 * @param user The user that logs in.
 * @param password That user's password.
 * @param token A bearer token, instead of a login.
 * @param tokenFile A file with a bearer token, which is read again as needed.
 */
@ConfigurationProperties("rsc")
record CoordinatorProperties(
        @DefaultValue List<String> coordinator,
        @DefaultValue("") String coordinatorCaFile,
        @DefaultValue("") String user,
        @DefaultValue("") String password,
        @DefaultValue("") String token,
        @DefaultValue("") String tokenFile) {
    void applyTo(ClientBuilder<?> builder) {
        var urls = String.join(",", coordinator);
        if (!urls.isEmpty()) {
            builder.coordinator(urls);
        }
        if (!coordinatorCaFile.isEmpty()) {
            builder.coordinatorCaFile(Path.of(coordinatorCaFile));
        }
        if (!tokenFile.isEmpty()) {
            builder.credentials(Credentials.tokenFile(Path.of(tokenFile)));
        } else if (!token.isEmpty()) {
            builder.credentials(Credentials.token(token));
        } else if (!user.isEmpty() || !password.isEmpty()) {
            builder.credentials(Credentials.login(user, password));
        }
    }

    boolean hasSecret() {
        return !password.isEmpty() || !token.isEmpty() || !tokenFile.isEmpty();
    }

    @Override
    public String toString() {
        return "CoordinatorProperties";
    }
}
