# Describes a host and its directory $dir, as lines of a name and a value. It changes nothing.
echo
echo "system $(uname -sm)"
echo "kernel $(uname -r)"
for program in cat df grep mkdir rm sleep tar wc; do
    command -v $program > /dev/null || echo "missing $program"
done
[ -d "$dir" ] && [ -w "$dir" ] && df -Pk "$dir" | while read -r line; do echo "df $line"; done

java=$(PATH=${JAVA_HOME:+$JAVA_HOME/bin:}$PATH; command -v java) && echo "java $java" \
    && echo "java_version $("$java" -version 2>&1 | grep ' version "')" \
    && "$java" --list-modules | grep -q ^jdk.compiler && echo "java_compiler yes"

echo "cores $(grep -c ^processor /proc/cpuinfo)"
grep '^model name' /proc/cpuinfo
grep ^Mem /proc/meminfo
for name in dirty_bytes dirty_ratio dirty_background_bytes dirty_background_ratio; do
    echo "$name $(cat /proc/sys/vm/$name)"
done
while read -r first second third; do
    [ "$first $second $third" = "/32 host LOCAL" ] && echo "address $leaf"
    [ "$first" = "|--" ] && leaf=$second
done < /proc/net/fib_trie
exit 0
