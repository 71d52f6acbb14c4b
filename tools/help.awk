# Prints the comments of the form `## TARGET: DESCRIPTION` in makefiles, for `make help`.
# The first line of an included file is the heading of its targets.

FNR == 1 && NR > 1 {
  heading = substr($0, 3)
}

/^## [a-z0-9-]+: / {
  if (heading != "") printf "\n%s (%s)\n", heading, FILENAME
  heading = ""

  colon = index($0, ":")
  printf "  %-18s %s\n", substr($0, 4, colon - 4), substr($0, colon + 2)
}
