package dev.rsc;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.StringJoiner;

/** A temporary directory that no other user can enter. Closing it deletes it with its files. */
final class PrivateDirectory implements AutoCloseable {
    private static final int WRITABLE_BY_OTHERS = 0022;
    private static final int STICKY = 01000;
    private static final int ROOT = 0;

    private final Path path;

    private PrivateDirectory(String parent) throws IOException {
        var ownerOnly = PosixFilePermissions.asFileAttribute(PosixFilePermissions.fromString("rwx------"));
        path = Files.createTempDirectory(Path.of(parent).toRealPath(), "rsc", ownerOnly);
    }

    /** @param isForProgram whether its files must be executable, which those in a container's /dev/shm are not */
    static PrivateDirectory create(boolean isForProgram) throws IOException {
        var parents = List.of(System.getProperty("java.io.tmpdir"), System.getProperty("user.home"), "/dev/shm");
        return createInOneOf(parents, isForProgram);
    }

    /** Prefers a place where no other user can replace it. A Kubernetes volume is writable by all, and not sticky. */
    static PrivateDirectory createInOneOf(List<String> parents, boolean isForProgram) throws IOException {
        var problems = new StringJoiner("; ", "found no usable directory: ", "");
        var shared = new ArrayList<String>();
        for (var parent : parents) {
            try (var trial = new PrivateDirectory(parent)) {
                if (isForProgram && !trial.allowsPrograms()) {
                    problems.add(parent + " is mounted with noexec");
                } else if (trial.isReplaceableByOthers()) {
                    shared.add(parent);
                } else {
                    return new PrivateDirectory(parent);
                }
            } catch (IOException error) {
                problems.add(error.toString());
            }
        }
        if (shared.isEmpty()) {
            throw new IOException(problems.toString());
        }
        Log.LOGGER.warn(
                "using a directory in which other users could replace the files of rsc; that is harmless if this "
                        + "container has it to itself directory={}",
                shared.getFirst());
        return new PrivateDirectory(shared.getFirst());
    }

    private boolean allowsPrograms() throws IOException {
        var executable = PosixFilePermissions.asFileAttribute(PosixFilePermissions.fromString("r-x------"));
        return Files.isExecutable(Files.createFile(resolve("trial"), executable));
    }

    private boolean isReplaceableByOthers() throws IOException {
        var trustedUsers = List.of(ROOT, Files.getAttribute(path, "unix:uid"));
        for (var ancestor = path.getParent(); ancestor != null; ancestor = ancestor.getParent()) {
            int mode = (Integer) Files.getAttribute(ancestor, "unix:mode");
            var isShared = (mode & WRITABLE_BY_OTHERS) != 0 && (mode & STICKY) == 0;
            if (isShared || !trustedUsers.contains(Files.getAttribute(ancestor, "unix:uid"))) {
                return true;
            }
        }
        return false;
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
