package redlockd;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.ByteArrayOutputStream;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Configuration;

/** The README's Java snippets, each of which must be a complete source file. */
class ReadmeTest {
  private static final Pattern SNIPPET = Pattern.compile("```java\n(.*?)```", Pattern.DOTALL);

  @Test
  void snippetsCompileAndTheirSpringBeansResolve(@TempDir Path directory) throws Exception {
    List<String> names = new ArrayList<>();
    List<String> arguments =
        new ArrayList<>(List.of("-proc:none", "-cp", System.getProperty("java.class.path")));
    for (MatchResult snippet :
        SNIPPET.matcher(Files.readString(Path.of("../README.md"))).results().toList()) {
      String name = snippet.group(1).replaceFirst("(?s).*?\npublic class (\\w+).*", "$1");
      assertThat(name).as("the public class of a snippet").matches("\\w+");
      names.add(name);
      arguments.add(
          Files.writeString(directory.resolve(name + ".java"), snippet.group(1)).toString());
    }
    ByteArrayOutputStream errors = new ByteArrayOutputStream();
    int status =
        ToolProvider.getSystemJavaCompiler()
            .run(null, null, errors, arguments.toArray(String[]::new));
    assertThat(status).as(errors::toString).isZero();

    int configurations = 0;
    try (URLClassLoader loader = new URLClassLoader(new URL[] {directory.toUri().toURL()})) {
      for (String name : names) {
        Class<?> snippet = loader.loadClass(name);
        if (snippet.isAnnotationPresent(Configuration.class)) {
          startContext(snippet);
          configurations++;
        }
      }
    }
    assertThat(configurations).isEqualTo(2);
  }

  /** Creates all beans. A client connects only on first use, so this needs no proxy. */
  private static void startContext(Class<?> configuration) {
    try (AnnotationConfigApplicationContext context = new AnnotationConfigApplicationContext()) {
      context.setClassLoader(configuration.getClassLoader());
      context.register(configuration);
      context.refresh();
    }
  }
}
