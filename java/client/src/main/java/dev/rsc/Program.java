package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.FileOutputStream;
import java.io.IOException;
import java.net.URL;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;

/** Finds and starts the {@code rsc} program. */
final class Program {
    private static final String PROPERTY = "rsc.program";
    private static final String INSTALL_IT = "install rsc, and name its path in the setting " + PROPERTY;

    private Program() {}

    static String version() throws IOException {
        try (var version = Program.class.getResourceAsStream("version")) {
            return new String(version.readAllBytes(), UTF_8).strip();
        }
    }

    /**
     * Starts the program without the {@code RSC_*} variables, which each client sends instead.
     *
     * @param named the program that a builder has named, or {@code null}
     */
    static Process start(Path named, String... arguments) {
        var installed = named != null ? named.toString() : System.getProperty(PROPERTY);
        var packaged = Program.class.getResource("program/" + platform() + "/rsc");
        try {
            if (installed == null && packaged != null) {
                return unpackAndStart(packaged, arguments);
            }
            return start(Objects.requireNonNullElse(installed, "rsc"), arguments);
        } catch (IOException error) {
            var advice = packaged != null
                    ? "the temporary directory may be read-only or noexec; " + INSTALL_IT
                    : "add the dependency dev.rsc:rsc-program with the classifier " + platform() + ", or " + INSTALL_IT;
            var hint = installed != null ? "check the setting " + PROPERTY : advice;
            throw new ChildProcessException("failed to start rsc: " + error + "; " + hint, error);
        }
    }

    /** A running program does not need its file, so nothing is left behind even if the JVM is killed. */
    private static Process unpackAndStart(URL packaged, String[] arguments) throws IOException {
        try (var directory = PrivateDirectory.create(/* isForProgram= */ true);
                var content = packaged.openStream()) {
            var file = directory.resolve("rsc");
            // Unlike a channel, this stream stays open if the thread is interrupted.
            try (var output = new FileOutputStream(file.toFile())) {
                content.transferTo(output);
            }
            Files.setPosixFilePermissions(file, PosixFilePermissions.fromString("r-x------"));
            return start(file.toString(), arguments);
        }
    }

    private static Process start(String program, String[] arguments) throws IOException {
        var builder = new ProcessBuilder(new ArrayList<>(List.of(program)));
        builder.command().addAll(List.of(arguments));
        builder.environment().keySet().removeIf(name -> name.startsWith("RSC_"));
        return builder.start();
    }

    private static String platform() {
        var system = System.getProperty("os.name").toLowerCase(Locale.ROOT).replace("mac os x", "darwin");
        var processor = System.getProperty("os.arch");
        return system + "-" + (processor.equals("aarch64") ? "arm64" : processor.replaceAll("amd64|x86_64", "x64"));
    }
}
