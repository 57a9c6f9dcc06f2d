package dev.rsc;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.List;
import java.util.Objects;
import java.util.StringJoiner;

/** A temporary directory that no other user can enter or replace. Closing it deletes it with its files. */
final class PrivateDirectory implements AutoCloseable {
    private static final int WRITABLE_BY_OTHERS = 0022;
    private static final int STICKY = 01000;
    private static final int ROOT = 0;

    private final Path path;

    /** @throws IOException if {@code parent} is not writable, or another user could replace a directory in it */
    PrivateDirectory(Path parent) throws IOException {
        var ownerOnly = PosixFilePermissions.asFileAttribute(PosixFilePermissions.fromString("rwx------"));
        path = Files.createTempDirectory(parent.toRealPath(), "rsc", ownerOnly);
        var trustedUsers = List.of(ROOT, Files.getAttribute(path, "unix:uid"));
        for (var ancestor = path.getParent(); ancestor != null; ancestor = ancestor.getParent()) {
            int mode = (Integer) Files.getAttribute(ancestor, "unix:mode");
            var isShared = (mode & WRITABLE_BY_OTHERS) != 0 && (mode & STICKY) == 0;
            if (isShared || !trustedUsers.contains(Files.getAttribute(ancestor, "unix:uid"))) {
                close();
                throw new IOException(ancestor + " belongs to another user, or is shared without the sticky bit");
            }
        }
    }

    /** Uses the first place that will do. A Kubernetes volume at {@code /tmp} is writable by all, and not sticky. */
    static PrivateDirectory create() throws IOException {
        var problems = new StringJoiner("; ", "found no private directory: ", "");
        for (var parent : List.of(System.getProperty("java.io.tmpdir"), System.getProperty("user.home"), "/dev/shm")) {
            try {
                return new PrivateDirectory(Path.of(parent));
            } catch (IOException error) {
                problems.add(error.toString());
            }
        }
        throw new IOException(problems.toString());
    }

    Path resolve(String name) {
        return path.resolve(name);
    }

    @Override
    public void close() {
        for (var file : Objects.requireNonNullElse(path.toFile().listFiles(), new File[0])) {
            file.delete();
        }
        path.toFile().delete();
    }
}
