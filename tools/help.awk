# Prints the comments of the form `## TARGET: DESCRIPTION` in makefiles, for `make help`.
# `### NAME: DESCRIPTION` describes a value for the target above it.
# The first line of an included file is the heading of its targets.

FNR == 1 && NR > 1 {
  heading = substr($0, 3)
}

/^## [A-Za-z0-9-]+: / {
  if (heading != "") printf "\n%s (%s)\n", heading, FILENAME
  heading = ""

  colon = index($0, ":")
  printf "  %-18s %s\n", substr($0, 4, colon - 4), substr($0, colon + 2)
}

/^### [a-z]+: / {
  colon = index($0, ":")
  printf "    %-16s %s\n", substr($0, 5, colon - 5), substr($0, colon + 2)
}
