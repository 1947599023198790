# Stands before uv in a built environment, where `uv run` installs nothing. It fails a command whose extras or groups the build
# did not know of, such as one in a Makefile. The build sets $uv to the real program, and $allow_fallback.
selection= pending= subcommand=
for word in "$@"; do
    case $pending:$word in
        keep:*) selection="$selection=$word" pending= ;;
        skip:*) pending= ;;
        :--extra | :--group | :--only-group | :--package | :--no-extra | :--no-group | :--project | :--directory)
            selection="$selection $word" pending=keep ;;
        :--extra=* | :--group=* | :--only-group=* | :--package=* | :--no-extra=* | :--no-group=* | :--project=* | :--directory=* | \
            :--all-extras | :--all-groups | :--all-packages | :--no-dev | :--no-default-groups)
            selection="$selection $word" ;;
        :--with | :--with-editable | :--with-requirements | :-w | :--python | :-p | :--env-file) pending=skip ;;
        :--no-sync | :--no-project | :--script) selection= && break ;;
        :-- | :-m | :--module) break ;;
        :-*) ;;
        :run) [ -z "$subcommand" ] || break; subcommand=run ;;
        *) break ;;
    esac
done
case $subcommand$selection in run*--extra=* | run*--group=* | run*--only-group=* | run*--package=* | run*--all-*)
    # A package that uv would both remove and add is merely installed from another path.
    missing=$("$uv" sync --frozen --inexact --dry-run --offline --color never $selection 2>&1 < /dev/null |
        awk '/^ [-+] / { sub(/==.*/, "", $2); count[$2] += $1 == "+" ? 1 : -1 } END { for (name in count) if (count[name] > 0) printf " %s", name }')
    if [ -n "$missing" ]; then
        echo "berth: the job's environment lacks$missing; add \`uv sync --locked$selection\` to setup.script" >&2
        [ -n "$allow_fallback" ] || exit 1
    fi
esac
exec "$uv" "$@"
