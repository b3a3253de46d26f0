# The program that plays the table's cells for `wheelsched exec`. Its payload is the JSON string "ENDING REACTION PATH".
read -r ending reaction path <<END
$(tr -d '"')
END

case $reaction in
  wrap) code=9 ;;
  swallow) code=0 ;;
  propagate) code= ;;
esac

case $ending in
  return) exit 0 ;;
  error) exit "${code:-1}" ;;
esac

[ -z "$code" ] || trap 'exit $code' TERM
sleep 600 &
: >"$path"
wait
